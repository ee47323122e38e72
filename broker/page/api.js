// Sends requests to the API of the node that serves the page. Knows the token, and whether that node answers.

import { redraw } from "./dom.js";

const TOKEN_KEY = "flotte.token";
/** Longer than a node waits for the other nodes. */
const TIMEOUT_MS = 8000;
const CHANGE_TIMEOUT_MS = 30_000;

export const connection = {
  /** The answer of GET /me. */
  me: null,
  /** Set while the node wants a token. Holds its reason if it refused one. */
  challenge: null,
  /** When the node last answered, by this browser's clock. */
  answeredAt: 0,
  isLost: false,
  /** How far the node's clock is ahead of this browser's. */
  skewMs: 0,
};

/** The node's time. */
export const now = () => Date.now() + connection.skewMs;
export const mayOperate = () => connection.me?.role === "operator";
export const hasToken = () => sessionStorage.getItem(TOKEN_KEY) !== null;
export const saveToken = (token) => sessionStorage.setItem(TOKEN_KEY, token);
export const forgetToken = () => sessionStorage.removeItem(TOKEN_KEY);

/** A request that failed. `status` is 0 if the node did not answer. */
export class ApiError extends Error {
  constructor(status, detail, kind) {
    super(detail);
    Object.assign(this, { status, kind });
  }
}

function url(path, query = {}) {
  const given = Object.entries(query).filter(([, value]) => value != null);
  const target = new URL(`api/v1/${path}`, document.baseURI);
  target.search = new URLSearchParams(given);
  return target;
}

/** The path of a client. `null` for `.` and `..`, which a browser removes from a path however they are encoded. */
export const clientPath = (id) => (id === "." || id === ".." ? null : `clients/${encodeURIComponent(id)}`);

/** Returns the JSON of the answer, or throws an `ApiError`. Query values that are `null` or `undefined` are left out. */
export const request = async (method, path, options) => (await exchange(method, path, options)).json;

/** Like `request`, but returns `{ json, tag }`. `tag` is the ETag, or `null`. */
export async function exchange(method, path, { query, body, signal, conditions } = {}) {
  const headers = { ...conditions };
  if (hasToken()) headers.authorization = `Bearer ${sessionStorage.getItem(TOKEN_KEY)}`;
  if (body) headers["content-type"] = "application/json";
  const timeout = AbortSignal.timeout(method === "GET" ? TIMEOUT_MS : CHANGE_TIMEOUT_MS);
  const sentAt = Date.now();
  let response, text;
  try {
    response = await fetch(url(path, query), {
      method,
      headers,
      body: body && JSON.stringify(body),
      signal: signal ? AbortSignal.any([signal, timeout]) : timeout,
      cache: "no-store",
      // With the page's `no-referrer`, some browsers send `Origin: null`, which the node refuses.
      referrerPolicy: "same-origin",
    });
    text = await response.text();
  } catch {
    signal?.throwIfAborted();
    throw unanswered(sentAt);
  }
  const json = text && /json/.test(response.headers.get("content-type")) ? JSON.parse(text) : null;
  // The node explains its errors in JSON. So this one comes from a proxy that cannot reach the node.
  if (response.status >= 502 && !json) throw unanswered(sentAt);
  answered(response);
  if (response.ok) return { json, tag: response.headers.get("etag") };
  const detail = json?.detail ?? json?.title ?? (text.slice(0, 300) || `HTTP status ${response.status}`);
  if (response.status === 401 && !connection.challenge) {
    connection.challenge = { reason: headers.authorization ? detail : null };
    forgetToken();
    dispatchEvent(new Event("challenge"));
  }
  throw new ApiError(response.status, detail, json?.kind);
}

function unanswered(sentAt) {
  // One slow request does not mean that the node is gone.
  if (connection.answeredAt <= sentAt) connection.isLost = true;
  redraw();
  return new ApiError(0, "the node did not answer");
}

function answered(response) {
  connection.answeredAt = Date.now();
  connection.isLost = false;
  // The header has whole seconds, so a small difference means nothing.
  const skewMs = Date.parse(response.headers.get("date")) - Date.now();
  connection.skewMs = Math.abs(skewMs) > 5000 ? skewMs : 0;
}

/** Opens the WebSocket of the live view. A browser cannot set its headers, so the token travels as a subprotocol. */
export function openLive(filter) {
  const target = url("live", { filter });
  target.protocol = target.protocol.replace("http", "ws");
  const protocols = ["flotte.v1"];
  if (hasToken()) {
    const encoded = btoa(sessionStorage.getItem(TOKEN_KEY));
    protocols.push(`bearer.${encoded.replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "")}`);
  }
  return new WebSocket(target, protocols);
}
