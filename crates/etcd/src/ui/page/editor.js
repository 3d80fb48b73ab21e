// Changes a key.

import { h } from "./elements.js";
import { Refusal, act, call } from "./requests.js";
import { leaveFor } from "./routes.js";
import { state } from "./state.js";
import { bytesOf, hex, textOf } from "./text.js";
import { button, choice } from "./widgets.js";

// A text area would change other bytes, and line endings.
/** @param {string} bytes */
const isText = (bytes) => textOf(bytes) !== null && !/[\0\r]/.test(bytes);

/** @param {string} bytes */
const toHex = (bytes) => (bytes.match(/[^]{1,16}/g) ?? [])
  .map((row) => Array.from(row, (byte) => hex(byte.charCodeAt(0), 2)).join(" ")).join("\n");

// The bytes that a draft stands for. Throws if its hexadecimal digits are none.
/** @param {Draft} draft */
function bytesOfDraft({ text, form }) {
  if (form === "Text") return bytesOf(text);
  const digits = text.replace(/\s/g, "");
  if (/[^\da-f]/i.test(digits) || digits.length % 2) {
    throw new Refusal("in the form Hex, write two of the digits 0 to 9 and a to f for each byte");
  }
  return digits.replace(/../g, (pair) => String.fromCharCode(parseInt(pair, 16)));
}

// Replaces the draft's value. A new `serial` makes the page replace the text area too.
/** @param {Draft} draft @param {string} bytes @param {string} [form] */
function setValue(draft, bytes, form = isText(bytes) ? "Text" : "Hex") {
  if (form === "Text" && !isText(bytes)) {
    throw new Refusal("these bytes are no text that the form Text would keep as it is");
  }
  const text = form === "Text" ? textOf(bytes) : toHex(bytes);
  Object.assign(draft, { form, text, serial: draft.serial + 1 });
}

// The draft is part of the state, so it outlasts the end of a login.
/** @param {Editable} editable */
function draftOf({ key, value, revision }) {
  if (state.draft?.of !== `${revision} ${key}`) {
    state.draft = { of: `${revision} ${key}`, key: "", form: "Text", text: "", serial: 0 };
    setValue(state.draft, value);
  }
  return state.draft;
}

/** @param {Editable} kv */
export function editor(kv) {
  const { find } = state.route;
  const draft = draftOf(kv);
  /** @param {() => unknown} edit */
  const attempt = (edit) => act(async () => edit());
  /** @param {SubmitEvent & { target: any }} event */
  const onsubmit = (event) => {
    event.preventDefault();
    const fields = event.target.elements;
    Object.assign(draft, { key: fields.key?.value ?? "", text: fields.value.value });
    const key = kv.key || bytesOf(draft.key);
    const put = () => ({ request_put:
      { key: btoa(key), value: btoa(bytesOfDraft(draft)), ignore_lease: Boolean(kv.lease) } });
    change({ ...kv, key }, put, { find, key });
  };
  /** @param {{ target: { files: FileList } }} item */
  const load = ({ target }) => attempt(async () => {
    const bytes = new Uint8Array(await target.files[0].arrayBuffer());
    setValue(draft, Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));
  });
  /** @param {string} field @returns {(event: { target: HTMLInputElement }) => unknown} */
  const keep = (field) => ({ target }) => Object.assign(draft, { [field]: target.value });
  return h("form.editor", { onsubmit },
    !kv.key && h("label", "Key",
      h("input.mono", { name: "key", required: "", value: draft.key, oninput: keep("key") })),
    h("div.heading",
      choice("Form of the value", ["Text", "Hex"], draft.form,
        (form) => attempt(() => setValue(draft, bytesOfDraft(draft), form))),
      h("label", "From a file", h("input", { type: "file", onchange: load }))),
    h("label", "Value", h("textarea.mono",
      { name: "value", rows: 12, spellcheck: false, "data-id": draft.serial,
        oninput: keep("text") },
      draft.text)),
    h("div.actions",
      h("button.primary", { disabled: state.isSaving ? "" : null },
        state.isSaving ? "Saving…" : "Save"),
      button("Cancel", () => leaveFor("keys", { find, key: kv.key }))));
}

// Changes a key only if it still is as the page shows it.
/** @param {Editable} editable @param {() => Json} operation @param {Attributes} next */
export function change({ key, revision }, operation, next) {
  return act(async () => {
    const compare = [{ key: btoa(key), target: "MOD", mod_revision: revision }];
    const { succeeded } = await call("kv/txn", { compare, success: [operation()] });
    if (succeeded) return leaveFor("keys", next);
    throw new Refusal(revision ? "another client has changed the key meanwhile" : "the key exists");
  });
}
