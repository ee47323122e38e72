// Starts the page: asks who the user is, and opens the view that the address names.

import { connection, forgetToken } from "./api.js";
import { focus, mount, redraw } from "./dom.js";
import { frame } from "./frame.js";
import { ONCE, poll } from "./poll.js";
import { currentRoute } from "./route.js";
import { findView } from "./sections.js";
import { signIn } from "./views/sign-in.js";
import { heading, loaded } from "./widgets.js";

const STATUS_EVERY_MS = 5000;

/** Ends at a change of the token. */
let session = new AbortController();
/** Ends at a navigation. */
let visit = new AbortController();
/** The source of GET /status, for the frame and the views. `null` until the node has accepted the user. */
let status = null;
/** `key` differs for each visit, so that no element of the last view is reused. */
let shown = { key: 0, describe: () => null };

function show(view, title) {
  visit.abort();
  visit = new AbortController();
  const { params } = currentRoute();
  shown = { key: shown.key + 1, describe: view({ signal: visit.signal, params, status }) };
  document.title = `${title} · Flotte`;
  redraw();
}

function navigate() {
  const { view, title } = findView(currentRoute().path);
  show(view, title);
}

function endSession() {
  session.abort();
  session = new AbortController();
  status = null;
  connection.me = null;
}

function begin() {
  endSession();
  const enter = async (get) => {
    connection.me = await get("me");
    status = poll(session.signal, (get) => get("status"), STATUS_EVERY_MS);
    navigate();
  };
  const me = poll(session.signal, enter, ONCE);
  show(() => () => [heading("Flotte"), loaded(me, () => null)], "Loading");
}

function signOut() {
  forgetToken();
  connection.challenge = { reason: null };
  dispatchEvent(new Event("challenge"));
}

addEventListener("challenge", () => {
  endSession();
  const retry = () => {
    connection.challenge = null;
    begin();
  };
  show(() => signIn(connection.challenge.reason, retry), "Sign in");
  focus("main input");
});

addEventListener("hashchange", () => {
  if (!status) return;
  navigate();
  scrollTo(0, 0);
  focus("h1", { preventScroll: true });
});

mount(document.getElementById("app"), () => frame({ status, signOut, key: shown.key }, shown.describe()));
begin();
