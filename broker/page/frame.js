// What surrounds every view: the navigation, the state of the cluster, the user, and the banner for a lost node.

import { connection, hasToken } from "./api.js";
import { toasts } from "./dialog.js";
import { focus, h } from "./dom.js";
import { clock, plural } from "./format.js";
import { icon } from "./icons.js";
import { currentRoute, href } from "./route.js";
import { SECTIONS, findView } from "./sections.js";
import { switchTheme, theme } from "./theme.js";
import { badge, button, muted, note } from "./widgets.js";

export function frame({ status, signOut, key }, content) {
  const here = findView(currentRoute().path);
  const skip = (event) => {
    event.preventDefault();
    focus("h1");
  };
  return [
    h("a.skip", { href: "#main", onclick: skip }, "Skip to content"),
    h(
      "header.side",
      h("a.brand", { href: href("") }, h("img", { src: "page/icon.svg", alt: "", width: 26, height: 26 }), "Flotte"),
      status &&
        h(
          "nav",
          { "aria-label": "Views" },
          SECTIONS.map((section) => sectionLink(section, here)),
        ),
      h("div.foot", status?.data && clusterState(status.data), hasToken() && connection.me && user(signOut), themeSwitch()),
    ),
    h(
      "main",
      { id: "main", class: connection.isLost ? "old" : null },
      h("div.banner", { role: "alert" }, connection.isLost ? lost(status?.data) : status?.data && degraded(status.data, here)),
      h("div.view", { key }, status && here.tab && tabs(here), content),
    ),
    toasts,
  ];
}

function sectionLink(section, here) {
  return h(
    "a",
    { href: href(section.views[0].path), "aria-current": section === here.section },
    icon(section.icon),
    h("span.long", section.title),
    h("span.brief", section.short ?? section.title),
  );
}

function tabs(here) {
  const link = ({ path, tab }) => tab && h("a", { href: href(path), "aria-current": path === here.path && "page" }, tab);
  return h("nav.tabs", { "aria-label": here.section.title }, here.section.views.map(link));
}

function clusterState({ node, nodes, may_be_old }) {
  const up = nodes.filter(({ state }) => state === "up").length;
  const state = () => {
    if (connection.isLost) return badge("bad", "no answer");
    if (may_be_old) return badge("bad", "not serving");
    return badge(up === nodes.length ? "ok" : "warn", `${up} of ${plural(nodes.length, "node")} up`);
  };
  return h("div.cluster", h("a", { href: href("nodes") }, state()), muted(`Served by ${node.name} · ${node.version}`));
}

function user(signOut) {
  const role = connection.me.role === "viewer" ? "viewer, read only" : connection.me.role;
  return h(
    "div.user",
    muted(`${connection.me.who.replace(/^token:/, "")} · ${role}`),
    button("Sign out", signOut, { class: "quiet" }),
  );
}

function themeSwitch() {
  const other = theme() === "dark" ? "light" : "dark";
  return button([icon(other), h("span", other === "dark" ? "Dark theme" : "Light theme")], switchTheme, { class: "quiet theme" });
}

function lost(status) {
  return note(
    "bad",
    h("strong", status ? `${status.node.name}, the node that serves this page, does not answer.` : "The node does not answer."),
    connection.answeredAt > 0 && ` What you see is from ${clock(connection.answeredAt)}.`,
    " The page keeps trying. The admin port of any other node shows the same cluster.",
  );
}

/** The API does not ask nodes that are down, so no list says that their clients are absent. The overview says it itself. */
function degraded({ node, nodes, may_be_old }, here) {
  if (may_be_old) {
    const advice = " What it shows may be old or incomplete. Try the admin port of another node.";
    return note("bad", h("strong", `${node.name} has no contact with a majority of the cluster.`), advice);
  }
  const down = nodes.filter(({ state }) => state !== "up").map(({ name }) => name);
  if (down.length === 0 || here.path === "") return null;
  return note(
    "warn",
    h("strong", `${down.join(", ")} ${down.length === 1 ? "is" : "are"} down.`),
    " You see what the other nodes know.",
  );
}
