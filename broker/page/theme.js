// Light or dark. The system decides, unless the user has chosen the other theme.

import { redraw } from "./dom.js";

const KEY = "flotte.theme";
const system = matchMedia("(prefers-color-scheme: dark)");
const systemTheme = () => (system.matches ? "dark" : "light");

export const theme = () => localStorage.getItem(KEY) ?? systemTheme();

export function switchTheme() {
  const next = theme() === "dark" ? "light" : "dark";
  if (next === systemTheme()) localStorage.removeItem(KEY);
  else localStorage.setItem(KEY, next);
  apply();
}

function apply() {
  document.documentElement.dataset.theme = theme();
  redraw();
}

system.addEventListener("change", apply);
apply();
