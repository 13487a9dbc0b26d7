// The ESLint configuration of ops/ci/lint_javascript. It is CommonJS, because only `require` searches NODE_PATH.
const js = require("@eslint/js");
const globals = require("globals");
const EXEMPT = require("./exempt_scripts.cjs");

const BROWSER_FILES = ["trioquorum/**", "ops/docs/static/**"];

module.exports = [
  { ignores: [...EXEMPT, "**/build/", "**/dist/", "**/.venv*/"] },
  js.configs.recommended,
  { rules: { eqeqeq: "error", "no-var": "error", "prefer-const": "error", "max-lines-per-function": ["error", 70] } },
  { files: BROWSER_FILES, languageOptions: { globals: globals.browser } },
  { ignores: BROWSER_FILES, languageOptions: { globals: globals.node } },
];
