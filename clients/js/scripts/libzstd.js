// Makes dist/libzstd.js: the decoder of zstddec, which is libzstd as WebAssembly, translated into JavaScript.
import { execFileSync } from "node:child_process";
import { readFileSync, rmSync, writeFileSync } from "node:fs";

import { build } from "esbuild";

export const DECODER_PACKAGE = "node_modules/zstddec";
const BINARY = "dist/libzstd.wasm";
/** The package has its binary only as text in its module; every binary begins so in base64. */
const EMBEDDED = /"(AGFzbQ[\w+/=]+)"/;

/** The binary imports one function, by which it announces more memory; `zstd.ts` needs no notice. */
const environment = {
  name: "environment",
  setup({ onResolve, onLoad }) {
    onResolve({ filter: /^env$/ }, ({ path }) => ({ path, namespace: "environment" }));
    onLoad({ filter: /./, namespace: "environment" }, () => ({
      contents: "export function emscripten_notify_memory_growth() {}",
    }));
  },
};

export async function buildDecoder() {
  const [, base64] = EMBEDDED.exec(readFileSync(`${DECODER_PACKAGE}/dist/zstddec.mjs`, "utf8"));
  writeFileSync(BINARY, Uint8Array.fromBase64(base64));
  const translate = ["node_modules/binaryen/bin/wasm2js", BINARY, "--all-features", "-O1"];
  const contents = execFileSync(process.execPath, translate, { encoding: "utf8", maxBuffer: Infinity });
  rmSync(BINARY);
  const options = { bundle: true, format: "esm", minify: true, plugins: [environment] };
  await build({ ...options, stdin: { contents }, outfile: "dist/libzstd.js" });
}
