// Opens the "given" of one case of vectors/encryption, from standard input, and prints the result.
// It follows FORMAT.md there, and uses only Go's standard library.
package main

import (
	"bytes"
	"crypto/aes"
	"crypto/cipher"
	"crypto/ecdh"
	"crypto/ed25519"
	"crypto/hkdf"
	"crypto/hpke"
	"crypto/sha256"
	"crypto/sha512"
	"encoding/base64"
	"encoding/binary"
	"encoding/hex"
	"encoding/json"
	"log"
	"os"
	"regexp"
	"slices"
	"strings"
	"unicode/utf8"
)

const marker = "\xffluxenc1"

var requestLine = regexp.MustCompile(`^REQ1 [0-9a-f]{32} [0-9]{1,16}\n`)

// A refusal ends a case, with the reason that the vectors name.
type refusal string

func require(holds bool, reason refusal) {
	if !holds {
		panic(reason)
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

// A cursor reads fields, and refuses data that ends too early.
type cursor struct {
	rest   []byte
	reason refusal
}

func (c *cursor) take(size int) []byte {
	require(size <= len(c.rest), c.reason)
	field := c.rest[:size]
	c.rest = c.rest[size:]
	return field
}

func (c *cursor) number() int {
	return int(binary.BigEndian.Uint16(c.take(2)))
}

func x25519(secret []byte) *ecdh.PrivateKey {
	return must(ecdh.X25519().NewPrivateKey(secret))
}

func openHPKE(secret, info, data []byte) ([]byte, error) {
	key := must(hpke.NewDHKEMPrivateKey(x25519(secret)))
	return hpke.Open(key, hpke.HKDFSHA256(), hpke.AES256GCM(), info, data)
}

func openGCM(key, associated, data []byte) ([]byte, error) {
	return must(cipher.NewGCM(must(aes.NewCipher(key)))).Open(nil, make([]byte, 12), data, associated)
}

func expand(link []byte, label string) []byte {
	return must(hkdf.Expand(sha256.New, link, "lux.keyring.v1 "+label, 32))
}

func keyID(publicKey []byte) string {
	digest := sha256.Sum256(append([]byte("lux.topickey.v1"), publicKey...))
	return string(digest[:8])
}

// unlock returns a reader's secrets by key id; those from before it was added are nil.
func unlock(keyring, topic, seed []byte) map[string][]byte {
	fields := cursor{keyring, "keyring"}
	require(fields.take(1)[0] == 1, "keyring")
	publicKey := fields.take(32)
	var keys [][]byte
	for range fields.number() {
		keys = append(keys, fields.take(8+48))
	}
	require(len(keys) > 0 && string(keys[len(keys)-1][:8]) == keyID(publicKey), "keyring")

	own := append([]byte{1}, ed25519.NewKeyFromSeed(seed).Public().(ed25519.PublicKey)...)
	var first int
	var wrapped []byte
	for range fields.number() {
		key, from, link := fields.take(33), fields.number(), fields.take(80)
		if bytes.Equal(key, own) {
			first, wrapped = from, link
		}
	}
	fields.take(20 * fields.number())
	require(len(fields.rest) == 0, "keyring")
	// The standard library has no Keccak, by whose addresses a removed reader would be known.
	require(wrapped != nil, "no reader")

	scalar := sha512.Sum512(seed)
	link, err := openHPKE(scalar[:32], append([]byte("lux.keyring.v1"), topic...), wrapped)
	require(err == nil, "keyring")
	secrets := map[string][]byte{}
	for place, key := range keys {
		id := string(key[:8])
		secrets[id] = nil
		if place >= first {
			secrets[id], err = openGCM(expand(link, "wrap"), topic, key[8:])
			require(err == nil && keyID(x25519(secrets[id]).PublicKey().Bytes()) == id, "keyring")
			link = expand(link, "next")
		}
	}
	return secrets
}

func dataKey(secrets map[string][]byte, id, context, wrapped []byte, number int) []byte {
	topicKey, isKnown := secrets[string(id)]
	require(isKnown, "damaged")
	require(topicKey != nil, "earlier")
	secret, err := openHPKE(topicKey, append([]byte("lux.record.v1"), context...), wrapped)
	require(err == nil, "damaged")
	stream := make([]byte, 32*(number+1))
	cipher.NewCTR(must(aes.NewCipher(secret)), make([]byte, 16)).XORKeyStream(stream, stream)
	return stream[32*number:]
}

func attributes(encoded []byte) [][]string {
	parts := strings.Split(string(encoded), "\x00")
	require(utf8.Valid(encoded) && parts[0] == "" && len(parts)%2 == 1, "damaged")
	pairs := [][]string{}
	seen := map[string]bool{"": true, "luxrelay.key": true, "luxrelay.deleted": true}
	for pair := range slices.Chunk(parts[1:], 2) {
		require(!seen[pair[0]], "damaged")
		seen[pair[0]] = true
		pairs = append(pairs, pair)
	}
	return pairs
}

type given map[string]string

func (g given) bytes(name string) []byte {
	return must(hex.DecodeString(strings.TrimPrefix(g[name], "0x")))
}

func (g given) secrets() map[string][]byte {
	return unlock(g.bytes("keyring"), g.bytes("topic"), g.bytes("readerSeed"))
}

func openRecord(g given) map[string]any {
	var secrets map[string][]byte
	if g["dataKey"] == "" {
		secrets = g.secrets()
	}
	payload, cell := g.bytes("payload"), g.bytes("cell")
	line := requestLine.Find(payload)
	fields := cursor{payload[len(line):], "damaged"}
	require(string(fields.take(len(marker))) == marker && bytes.Count(cell, []byte{0}) <= 1, "damaged")
	id, wrapped, number := fields.take(8), fields.take(80), fields.number()
	context := slices.Concat(g.bytes("topic"), g.bytes("sender"))
	result := map[string]any{"opens": true}
	key := g.bytes("dataKey")
	if secrets != nil {
		key = dataKey(secrets, id, context, wrapped, number)
		result["dataKey"] = "0x" + hex.EncodeToString(key)
	}

	text, err := openGCM(key, slices.Concat(context, []byte{byte(len(line))}, line, cell), fields.rest)
	require(err == nil, "damaged")
	body := cursor{text, "damaged"}
	require(bytes.Equal(body.take(32), make([]byte, 32)), "damaged")
	result["attributes"] = attributes(body.take(body.number()))
	result["payload"] = "0x" + hex.EncodeToString(slices.Concat(line, body.rest))
	return result
}

func openError(g given) map[string]any {
	data := must(base64.StdEncoding.DecodeString(strings.TrimPrefix(g["error"], "encrypted:")))
	if secret := g.secrets()[string(data[:8])]; secret != nil {
		info := slices.Concat([]byte("lux.error.v1"), g.bytes("topic"), g.bytes("jobId"))
		if text, err := openHPKE(secret, info, data[8:]); err == nil {
			return map[string]any{"text": string(text)}
		}
	}
	return map[string]any{"text": nil}
}

func open(g given) (result map[string]any) {
	defer func() {
		if failure := recover(); failure != nil {
			result = map[string]any{"opens": false, "reason": failure.(refusal)}
		}
	}()
	if g["error"] != "" {
		return openError(g)
	}
	return openRecord(g)
}

func main() {
	var g given
	if err := json.NewDecoder(os.Stdin).Decode(&g); err != nil {
		log.Fatal(err)
	}
	must(os.Stdout.Write(must(json.Marshal(open(g)))))
}
