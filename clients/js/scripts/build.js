// Builds dist/: the modules with their types, one file for pages that have no bundler, and the
// dependencies for Node in a form that bundlers take.
import { execFileSync } from "node:child_process";
import { copyFileSync, readdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { isBuiltin } from "node:module";
import { gzipSync } from "node:zlib";

import { build } from "esbuild";

const GZIP_BYTES_MAX = 150_000;
const BUNDLE = "dist/luxrelay.min.js";
const common = { bundle: true, format: "esm", target: "es2025", metafile: true };

/** An ES module has no `require`, so those of Node's own modules become imports. */
const importBuiltins = {
  name: "import-builtins",
  setup({ onResolve, onLoad }) {
    onResolve({ filter: /^[\w:/]+$/ }, ({ path, kind }) => {
      if (kind === "require-call" && isBuiltin(path)) return { path: path.replace("node:", ""), namespace: "builtin" };
    });
    onLoad({ filter: /./, namespace: "builtin" }, ({ path }) => ({
      contents: `import builtin from "node:${path}"; module.exports = builtin;`,
    }));
  },
};

/** Returns the licences of the packages that are inside these bundles. */
function licencesOf(...results) {
  const inputs = results.flatMap(({ metafile }) => Object.keys(metafile.inputs));
  const folders = new Set(inputs.flatMap((path) => /^.*node_modules\/(@[^/]+\/)?[^/]+/.exec(path)?.[0] ?? []));
  return [...folders].sort().map((folder) => {
    const file = readdirSync(folder).find((name) => /^licen[cs]e/i.test(name));
    return `${folder.split("node_modules/").at(-1)}\n\n${readFileSync(`${folder}/${file}`, "utf8")}`;
  });
}

rmSync("dist", { recursive: true, force: true });
execFileSync(process.execPath, ["node_modules/typescript/bin/tsc"], { stdio: "inherit" });
const page = await build({
  ...common,
  entryPoints: ["dist/index.js"],
  platform: "browser",
  minify: true,
  outfile: BUNDLE,
});
// Bundlers choose these by the condition "module"; Node itself loads the installed packages.
const server = await build({
  ...common,
  entryPoints: ["dist/websocket-node.js", "dist/file-lock.js"],
  outdir: "dist/bundled",
  platform: "node",
  plugins: [importBuiltins],
  // Bundlers replace the optional native modules of ws by empty ones, which it then calls.
  define: { "process.env.WS_NO_BUFFER_UTIL": "true", "process.env.WS_NO_UTF_8_VALIDATE": "true" },
  minifySyntax: true,
});
copyFileSync("../../LICENSE", "dist/LICENSE");
writeFileSync("dist/THIRD-PARTY-LICENSES", licencesOf(page, server).join("\n\n"));

const size = gzipSync(readFileSync(BUNDLE)).length;
console.error(`${BUNDLE}: ${size} bytes gzipped, of at most ${GZIP_BYTES_MAX}`);
if (size > GZIP_BYTES_MAX) process.exitCode = 1;
