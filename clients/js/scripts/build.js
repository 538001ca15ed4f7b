// Builds dist/: the modules with their types, and one file for pages that have no bundler.
import { execFileSync } from "node:child_process";
import { copyFileSync, readFileSync, rmSync } from "node:fs";
import { gzipSync } from "node:zlib";

import { buildSync } from "esbuild";

const GZIP_BYTES_MAX = 40_000;
const BUNDLE = "dist/luxrelay.min.js";

rmSync("dist", { recursive: true, force: true });
execFileSync(process.execPath, ["node_modules/typescript/bin/tsc"], { stdio: "inherit" });
copyFileSync("../../LICENSE", "dist/LICENSE");
buildSync({
  entryPoints: ["dist/index.js"],
  outfile: BUNDLE,
  bundle: true,
  minify: true,
  format: "esm",
  platform: "browser",
  target: "es2022",
});

const size = gzipSync(readFileSync(BUNDLE)).length;
console.log(`${BUNDLE}: ${size} bytes gzipped, of at most ${GZIP_BYTES_MAX}`);
if (size > GZIP_BYTES_MAX) process.exitCode = 1;
