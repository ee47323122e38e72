// Line icons on a grid of 24. They only decorate: a word beside each says the same.

import { h } from "./dom.js";

const RING = "M12 3a9 9 0 1 0 0 18a9 9 0 0 0 0-18z";
const PATHS = {
  overview: "M3 12h4l3-8 4 16 3-8h4",
  clients: "M7 7h10v10H7zM10 3v4M14 3v4M10 17v4M14 17v4M3 10h4M3 14h4M17 10h4M17 14h4",
  why: `${RING}M9.5 9.5a2.5 2.5 0 1 1 3.5 2.3c-.7.4-1 .9-1 1.7M12 17h.01`,
  slow: "M6 3h12M6 21h12M8 3v4l8 10v4M16 3v4L8 17v4",
  topics: "M4 5h9M7 5v14h4M7 12h4M15 12h5M15 19h5",
  shares: "M3 12h18M8 12c5 0 3-7 9-7h4M8 12c5 0 3 7 9 7h4",
  sinks: "M5 6c0-4 14-4 14 0s-14 4-14 0v12c0 4 14 4 14 0V6M5 12c0 4 14 4 14 0",
  listeners: "M9 3v5M15 3v5M6 8h12v3a6 6 0 0 1-12 0zM12 17v4",
  nodes: "M4 4h16v6H4zM4 14h16v6H4zM8 7h.01M8 17h.01",
  ok: `${RING}M8 12.5l3 3 5-6`,
  warn: "M12 3.5L2.5 20h19zM12 10v4M12 17h.01",
  bad: `${RING}M9 9l6 6M15 9l-6 6`,
  info: `${RING}M12 11v5M12 8h.01`,
  light:
    "M12 8a4 4 0 1 0 0 8a4 4 0 0 0 0-8zM12 2v2M12 20v2M2 12h2M20 12h2M5 5l1.4 1.4M17.6 17.6L19 19M5 19l1.4-1.4M17.6 6.4L19 5",
  dark: "M20 14.5A8.5 8.5 0 1 1 9.5 4a7 7 0 0 0 10.5 10.5z",
  chevron: "M9 6l6 6-6 6",
  message: "M6 3h8l4 4v14H6zM9.5 12h5M9.5 16h5",
};

export const icon = (name) => h("svg.icon", { viewBox: "0 0 24 24", "aria-hidden": true }, h("path", { d: PATHS[name] }));
