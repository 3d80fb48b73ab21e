// @ts-nocheck: its imports are installed beside the copy that `.ci/lint` makes.
import js from "@eslint/js";
import globals from "globals";

export default [js.configs.recommended, { languageOptions: { globals: globals.browser } }];
