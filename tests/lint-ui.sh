#!/usr/bin/env bash
# Lints and type-checks the web UI. The first run installs the tools into target/tools.
set -euo pipefail
cd "$(dirname "$0")/.."

packages="eslint@10.17.0 @eslint/js@10.0.1 globals@17.16.0 typescript@7.1.2"
tools=target/tools/lint-ui

if [[ $(cat $tools/installed 2> /dev/null) != "$packages" ]]; then
    # shellcheck disable=SC2086
    npm install --no-audit --no-fund --ignore-scripts --loglevel=error --prefix $tools $packages
    echo "$packages" > $tools/installed
fi

# The configuration lives beside node_modules so that its imports resolve.
cat > $tools/eslint.config.mjs << 'EOF'
import js from "@eslint/js";
import globals from "globals";

const markup = ["innerHTML", "outerHTML", "insertAdjacentHTML", "setHTMLUnsafe", "srcdoc"];
const storage = ["localStorage", "sessionStorage", "indexedDB"];

export default [js.configs.recommended, {
  languageOptions: { globals: globals.browser },
  rules: {
    eqeqeq: "error",
    "max-len": ["error", 110],
    "max-lines-per-function": ["error", 70],
    "no-eval": "error",
    "no-implied-eval": "error",
    "no-restricted-globals": ["error", ...storage],
    "no-restricted-properties": ["error", ...[...markup, ...storage, "cookie"].map((property) => ({ property }))],
    "no-var": "error",
    "prefer-const": "error",
  },
}];
EOF

$tools/node_modules/.bin/eslint --config $tools/eslint.config.mjs --max-warnings 0 src/ui
$tools/node_modules/.bin/tsc --allowJs --checkJs --strict --noEmit --skipLibCheck \
    --target es2023 --module es2022 --moduleResolution bundler src/ui/*.js
