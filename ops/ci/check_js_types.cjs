// Runs `tsc --checkJs` on the web page's scripts. The command cannot exempt a file that another one imports, so this
// drops the findings in exempt files.
const { spawnSync } = require("node:child_process");
const { globSync } = require("node:fs");
const EXEMPT = require("./exempt_scripts.cjs");

const files = globSync("trioquorum/**/*.js").filter((file) => !EXEMPT.includes(file));
const options = "--allowJs --checkJs --noEmit --strict false --target esnext --module esnext --moduleResolution bundler --pretty false";
const tsc = spawnSync(`${process.env.NODE_PATH}/.bin/tsc`, [...options.split(" "), ...files], { encoding: "utf8" });
if (tsc.error || tsc.stderr || (tsc.status !== 0 && !tsc.stdout)) throw tsc.error ?? new Error(`tsc failed: ${tsc.stderr}`);
// A finding begins with its file's name, and continues on indented lines.
const findings = tsc.stdout.split(/^(?=\S)/m).filter((finding) => finding && !EXEMPT.includes(finding.split("(")[0]));
process.stdout.write(findings.join(""));
process.exitCode = findings.length ? 1 : 0;
