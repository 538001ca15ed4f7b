// Opens the signed note on standard input with a named key, and prints its text.
package main

import (
	"encoding/hex"
	"io"
	"log"
	"os"

	"golang.org/x/mod/sumdb/note"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	if len(os.Args) != 3 {
		log.Fatal("usage: note NAME ED25519_PUBLIC_KEY_IN_HEX < NOTE")
	}
	key := must(note.NewEd25519VerifierKey(os.Args[1], must(hex.DecodeString(os.Args[2]))))
	known := note.VerifierList(must(note.NewVerifier(key)))
	must(os.Stdout.WriteString(must(note.Open(must(io.ReadAll(os.Stdin)), known)).Text))
}
