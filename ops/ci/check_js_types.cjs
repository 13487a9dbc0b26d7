// Runs `tsc --checkJs` on the web page's scripts. The command itself cannot exempt a file that another one imports, so
// this uses the compiler's API, and drops the findings in exempt files.
const path = require("node:path");
const ts = require("typescript");
const EXEMPT = require("./exempt_scripts.cjs");

const files = ts.sys.readDirectory("trioquorum", [".js"]).filter((file) => !EXEMPT.includes(path.relative(".", file)));
const settings = { allowJs: true, checkJs: true, noEmit: true, target: "esnext", module: "esnext", moduleResolution: "bundler", types: [] };
const program = ts.createProgram(files, ts.convertCompilerOptionsFromJson(settings, ".").options);
const findings = files.map((file) => program.getSourceFile(file))
  .flatMap((source) => [...program.getSyntacticDiagnostics(source), ...program.getSemanticDiagnostics(source)]);
process.stdout.write(ts.formatDiagnostics(findings, ts.createCompilerHost({})));
process.exitCode = findings.length ? 1 : 0;
