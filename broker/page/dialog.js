// Asks before a change, and reports its result.

import { h, render } from "./dom.js";
import { button, form, note, sentence } from "./widgets.js";

const TOAST_MS = 6000;

/** The live region for results. It is part of the frame. */
export const toasts = Object.assign(document.createElement("div"), { className: "toasts", role: "status" });
let toastTimer;

export function toast(tone, text) {
  render(toasts, note(tone, text));
  clearTimeout(toastTimer);
  toastTimer = setTimeout(() => render(toasts, null), TOAST_MS);
}

/**
 * Opens a modal dialog. If the user confirms, it calls `run` with the values of `fields`. An error stays in the dialog.
 * Otherwise it closes, and shows the text that `run` returns. Resolves to whether the change was made.
 * If `costs(values)` gives sentences, the user must confirm again. `fields` may be a function that gets a way to redraw.
 */
export function confirm({ title, text, fields, verb, isHarmless, costs, run }) {
  const dialog = document.body.appendChild(document.createElement("dialog"));
  dialog.setAttribute("aria-labelledby", "dialog-title");
  dialog.setAttribute("aria-describedby", "dialog-text");
  let isBusy = false;
  let isDone = false;
  /** The costs that the user has seen, and the values that they are for. */
  let warned = { values: null, costs: [] };

  async function submit(values) {
    if (isBusy) return;
    isBusy = true;
    draw();
    try {
      if (costs && warned.values !== JSON.stringify(values)) {
        warned = { costs: await costs(values), values: JSON.stringify(values) };
        if (!dialog.open) return;
        isBusy = warned.costs.length === 0;
        draw();
        if (!isBusy) return;
      }
      const result = await run(values);
      isDone = true;
      dialog.close();
      toast("ok", result);
    } catch (error) {
      isBusy = false;
      if (dialog.open) draw(error);
      else toast("bad", sentence(error.message));
    }
  }

  function draw(error) {
    const isCostly = warned.costs.length > 0;
    const look = isHarmless && !isCostly ? "primary" : "primary danger";
    const warnings = warned.costs.map((cost) => note("warn", sentence(`${cost}.`)));
    const buttons = [
      button("Cancel", () => dialog.close()),
      h("button", { class: look, "aria-disabled": isBusy }, isCostly ? `${verb} anyway` : verb),
    ];
    render(dialog, [
      h("h2", { id: "dialog-title" }, title),
      h("p", { id: "dialog-text" }, text),
      form(
        submit,
        typeof fields === "function" ? fields(() => draw()) : fields,
        h("div.full", { role: "alert" }, error ? note("bad", sentence(error.message)) : warnings),
        h("div.buttons", buttons),
      ),
    ]);
  }

  draw();
  dialog.showModal();
  const leave = () => dialog.close();
  addEventListener("hashchange", leave);
  addEventListener("challenge", leave);
  return new Promise((resolve) => {
    dialog.onclose = () => {
      removeEventListener("hashchange", leave);
      removeEventListener("challenge", leave);
      dialog.remove();
      resolve(isDone);
    };
  });
}
