// Builds dist/: the modules with their types, one file for pages that have no bundler, and the
// dependencies for Node in a form that bundlers take.
import { execFileSync } from "node:child_process";
import { copyFileSync, readdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { isBuiltin } from "node:module";
import { gzipSync } from "node:zlib";

import { build } from "esbuild";
import { minify } from "terser";

const GZIP_BYTES_MAX = 84_000;
const BUNDLE = "dist/luxrelay.min.js";
/** Members that no application, relay or store sees, so the page's bundle may shorten their names. */
const INTERNAL = `refusedBy refusedAtMs sendings vacancy unproven isAwaited packBytesMax largestStored keepingOrder
  signersMin milliseconds headIsAtTolerance slotsToRead isUnanimous takeReconnect hasImpairedRelay noteImpaired
  failedUpgrades hasStreamed keyIsShared keepsOrder isFresh isBackdated evictedTo skippedBy doubtedAt nextDoubtMs
  unreadTo foundMs relayHorizonMs beganExpiredMs dropsLanes isAnswered isDisputed isConfirmed deletedAt deletedTo
  expiredTo reachedSeq deferredAt behindSince expectsOldest precedesStart reportBeyond knownLimits receivedBytes clockMs
  periodMs ignoredUntil unsettled newestSince windowMs storedOnly restsUntil isPatient isHandling isFull isWaiting
  hasWaited hasListed wasPaused setTime openedAt beganAt retireOld heldTo hasStart forReader claimsOf setBack
  absentSince waitedUntil isShared movedAt isWitness isAbsent storedAt replacedAt progressAt isWorking isSettled
  isListing isAsking hasWarned hasSigns hasWorked askedAt mayPack isOpen arrivedAt lossy isOwed unmet withPublisher
  busyAt noteSign noteBusy patient failoverMs untilBetter askOthers outageDuring offsetMs topicOfPage countMax
  signedHeaders believed nextPage namesTopic tokenSource lastToken connectTimeoutMs discardToken openSocket oldestMs
  congestion onTaken twins ownClock useClock lastDisputedSlot review abandon recall passTo setScope restoreTimes inbox
  unansweredMs needsWarning warnedOfClock warnedOfToken slowdown askAll removeUpTo retentionMs takenBytes timedOut
  allowedMs leadMs distrust obstacle withNewest lookUp reopen rewind addedAt givenTo doneTo isHeld keyBytes
  signatureBytes handsOver otherOwner isLate doneFor allowance answered impairment retrying unnamed outbox trouble
  spools holders withhold disputed lanesMax refill failing uplink recovered retire reconnect elsewhere carrier renewable
  admits doubt quiet former waiters lookups pqMode cursors succeeded presence witnesses dueAt floorMs outdated
  hasArchive drain`.split(/\s+/);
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
  mangleProps: new RegExp(`^(${INTERNAL.join("|")})$`),
  write: false,
});
writeFileSync(BUNDLE, (await minify(page.outputFiles[0].text, { module: true, compress: { passes: 2 } })).code);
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
