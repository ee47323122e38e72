// All views, and their places in the navigation.

import { ask } from "./views/ask.js";
import { bans } from "./views/bans.js";
import { bridges } from "./views/bridges.js";
import { client } from "./views/client.js";
import { clients } from "./views/clients.js";
import { counts } from "./views/counts.js";
import { listeners } from "./views/listeners.js";
import { live } from "./views/live.js";
import { nodes } from "./views/nodes.js";
import { overview } from "./views/overview.js";
import { publish } from "./views/publish.js";
import { receivers } from "./views/receivers.js";
import { retained } from "./views/retained.js";
import { roles } from "./views/roles.js";
import { shares } from "./views/shares.js";
import { sink } from "./views/sink.js";
import { sinks } from "./views/sinks.js";
import { slow } from "./views/slow.js";
import { subscriptions } from "./views/subscriptions.js";
import { topicTrace } from "./views/trace.js";
import { users } from "./views/users.js";
import { why } from "./views/why.js";
import { heading } from "./widgets.js";

/**
 * A view is a function of `{ signal, params, status }`. It starts its sources, which end with `signal`, and returns a
 * function that describes it. A section opens with its first view. Views with a `tab` are listed below their section.
 * A phone shows the `short` title.
 */
export const SECTIONS = [
  { title: "Overview", icon: "overview", views: [{ path: "", view: overview }] },
  {
    title: "Clients",
    icon: "clients",
    views: [
      { path: "clients", view: clients, tab: "Search" },
      { path: "subscriptions", view: subscriptions, tab: "Subscriptions" },
      { path: "users", view: users, tab: "Users" },
      { path: "roles", view: roles, tab: "Roles" },
      { path: "bans", view: bans, tab: "Bans" },
      { path: "client", view: client },
    ],
  },
  { title: "Why no message?", short: "Why?", icon: "why", views: [{ path: "why", view: why }] },
  { title: "Slow consumers", short: "Slow", icon: "slow", views: [{ path: "slow", view: slow }] },
  {
    title: "Topics",
    icon: "topics",
    views: [
      { path: "topics", view: retained, tab: "Retained" },
      { path: "live", view: live, tab: "Live" },
      { path: "publish", view: publish, tab: "Publish" },
      { path: "ask", view: ask, tab: "Ask a device" },
      { path: "counts", view: counts, tab: "Counts" },
      { path: "receivers", view: receivers, tab: "Who gets it?" },
      { path: "trace", view: topicTrace, tab: "Trace" },
    ],
  },
  { title: "Shared groups", short: "Shared", icon: "shares", views: [{ path: "shares", view: shares }] },
  {
    title: "Sinks",
    icon: "sinks",
    views: [
      { path: "sinks", view: sinks },
      { path: "sink", view: sink },
    ],
  },
  {
    title: "Listeners",
    icon: "listeners",
    views: [
      { path: "listeners", view: listeners, tab: "Listeners" },
      { path: "bridges", view: bridges, tab: "Bridges" },
    ],
  },
  { title: "Nodes", icon: "nodes", views: [{ path: "nodes", view: nodes }] },
];

const notFound = () => () => heading("No such view", "This address leads nowhere. Choose a view from the navigation.");

export function findView(path) {
  for (const section of SECTIONS) {
    const found = section.views.find((view) => view.path === path);
    if (found) return { ...found, section, title: [...new Set([found.tab ?? section.title, section.title])].join(" · ") };
  }
  return { view: notFound, title: "No such view" };
}
