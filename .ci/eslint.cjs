// ESLint's recommended rules: modules run in a browser, CommonJS files in Node.

const { configs } = require("@eslint/js");
const { browser, node } = require("globals");

module.exports = [
  configs.recommended,
  { files: ["**/*.js"], languageOptions: { globals: browser } },
  { files: ["**/*.cjs", "**/*.mjs"], languageOptions: { globals: node } },
];
