// Turns numbers, times and the text of clients into strings for people.

/** Controls, direction marks and unusual spaces. Many languages and emoji need the zero-width joiner and non-joiner. */
const HIDDEN = /(?![ \n\t\u200c\u200d])[\p{C}\p{Z}]/gu;
const SHORT_ESCAPES = { "\n": "\\n", "\t": "\\t", "\r": "\\r", "\0": "\\0" };
const escape = (char) => SHORT_ESCAPES[char] ?? `\\u{${char.codePointAt(0).toString(16)}}`;

/** Writes unprintable characters as `flotte ctl` does, but keeps line breaks and tabs. */
export const visibleLines = (text) => text.replace(HIDDEN, escape);

/** The same for one line of at most `max` characters. A cut keeps the end, because ids often differ only there. */
export function visible(text, max = 80) {
  const cut = text.length > max ? `${text.slice(0, max - 13)}…${text.slice(-12)}` : text;
  return visibleLines(cut).replace(/[\n\t]/g, escape);
}

export const NONE = "–";

const WHOLE = new Intl.NumberFormat("en-US", { maximumFractionDigits: 0 });
const SHORT = new Intl.NumberFormat("en-US", { notation: "compact", maximumSignificantDigits: 3 });

export const count = (value) => (value == null ? NONE : WHOLE.format(value));
export const short = (value) => (value == null ? NONE : SHORT.format(Math.round(value * 100) / 100).replace("K", "k"));
export const rate = (value) => (value == null ? NONE : `${short(value)}/s`);
export const plural = (value, noun) => `${count(value)} ${noun}${value === 1 ? "" : "s"}`;
export const capital = (text) => text.charAt(0).toUpperCase() + text.slice(1);
export const words = (label) => label.replaceAll("_", " ");

export function bytes(value) {
  if (value == null) return NONE;
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  const power = Math.min(Math.floor(Math.log2(Math.max(value, 1)) / 10), units.length - 1);
  const scaled = value / 1024 ** power;
  return `${Number(scaled.toFixed(power && scaled < 100 ? 1 : 0))} ${units[power]}`;
}

export function milliseconds(value) {
  if (value == null) return NONE;
  return value < 1000 ? `${short(value)} ms` : `${short(value / 1000)} s`;
}

export function duration(seconds) {
  if (seconds == null) return NONE;
  const whole = Math.max(0, Math.floor(seconds));
  const two = (large, unit, small, smallUnit) =>
    `${Math.floor(large)} ${unit}${small >= 1 ? ` ${Math.floor(small)} ${smallUnit}` : ""}`;
  if (whole < 60) return `${whole} s`;
  if (whole < 600) return two(whole / 60, "min", whole % 60, "s");
  if (whole < 3600) return `${Math.floor(whole / 60)} min`;
  if (whole < 86400) return two(whole / 3600, "h", (whole % 3600) / 60, "min");
  return two(whole / 86400, "d", (whole % 86400) / 3600, "h");
}

const pad = (value, digits = 2) => String(value).padStart(digits, "0");

/** The local time of day of an RFC 3339 time, or of milliseconds since 1970. */
export function clock(time) {
  const at = new Date(time);
  return `${pad(at.getHours())}:${pad(at.getMinutes())}:${pad(at.getSeconds())}`;
}

export const preciseClock = (time) => `${clock(time)}.${pad(new Date(time).getMilliseconds(), 3)}`;

export function date(time) {
  const at = new Date(time);
  return `${at.getFullYear()}-${pad(at.getMonth() + 1)}-${pad(at.getDate())}`;
}
