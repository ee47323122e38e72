// Each view shows the cluster, is accessible, and fits the screen. A newcomer finds what is wrong.

import assert from "node:assert/strict";

import { DESKTOP, PHONE } from "../browser.mjs";
import { TEMPERATURE } from "../fleet.mjs";
import { eventually } from "../tools.mjs";

/** The path and the parameters of each view, and what it must show. */
const VIEWS = [
    ["clients", {}, "archiver", "sensor-001", "3.1.1"],
    ["clients", { state: "offline" }, "truck-12"],
    ["client", { id: "archiver", topic: TEMPERATURE }, "plant/#", "In flight", "subscribed", "Delivery"],
    ["client", { id: "truck-12" }, "It is offline", "fleet/truck-12/command", /Backlog\s+1\b/],
    ["client", { id: "prototype-3" }, "Its last attempt to connect was refused"],
    ["why", { client: "control-room", topic: TEMPERATURE }, `control-room gets ${TEMPERATURE}`],
    ["subscriptions", {}, "archiver", "plant/#", "fleet/truck-12/command", "offline"],
    ["users", {}, "All users"],
    ["roles", {}, "All roles"],
    ["bans", {}, "Active bans"],
    ["slow", {}, "archiver"],
    ["topics", { topic: "config/gateway" }, '"serial": 12345678901234567890', "firmware", /Content type\s+application\/json/, /unit\s+metric/],
    ["topics", { topic: "config" }, '{"interval_s":10', "Content type: application/json"],
    ["live", { filter: "plant/+/pressure" }, "watching", /plant\/line-\d\/pressure/, '{"value":'],
    ["publish", {}, "Payload"],
    ["ask", {}, "Response topic"],
    ["counts", {}, "pressure", "plant/+/pressure", /\d\/s/],
    ["receivers", { topic: "plant/line-1/vibration" }, "control-room", "worker-2", "one of its group"],
    ["trace", {}, "Start trace"],
    ["shares", {}, "$share/analytics/plant/+/vibration", "2 of 2 connected", "worker-1", "nobody connected"],
    ["listeners", {}, "devices", "20,000", /(199|200) days/],
    ["bridges", {}, "No bridges"],
    ["sinks", {}, "All sinks"],
    ["nodes", {}, "n3", "leader", "restarted last", /\d+ checks passed/, "Session groups"],
    ["", {}, "3 of 3 nodes up", "archiver", "Time to deliver", "Free disk space"],
];

const tour =
    (options) =>
    async ({ open }) => {
        const tab = await open(undefined, options);
        for (const [path, params, ...texts] of VIEWS) {
            await tab.go(path, params);
            await tab.sees("body", ...texts);
            await tab.settled();
            await tab.assertFits();
            await tab.assertAccessible();
        }
    };

export const steps = {
    "each view on a desktop, light": tour({ ...DESKTOP, colorScheme: "light" }),
    "each view on a phone, dark": tour({ ...PHONE, colorScheme: "dark" }),

    async "the overview leads to the slowest subscriber"({ open }) {
        const tab = await open();
        await tab.go("");
        await tab.page.getByRole("link", { name: /Slowest subscriber\s+archiver/ }).click();
        await tab.sees("main", /In flight\s+([1-9]|10)\b/, /Backlog\s+[1-9]\d+/);
        await tab.press("Slow consumers", "link");
        await tab.sees("tbody tr:first-child", "archiver");
    },

    async "a search leads to why a client gets nothing"({ open }) {
        const tab = await open();
        await tab.go("clients");
        await tab.page.getByLabel("Search").pressSequentially("play");
        await tab.sees("tbody", /^display-7[^\n]*$/);
        await tab.press("display-7", "link");
        await tab.sees(".note", "A subscription was refused", TEMPERATURE);
        await tab.fill("Topic", TEMPERATURE);
        await tab.press("Explain");
        await tab.sees("main", `display-7 does not get ${TEMPERATURE}`);
        await tab.sees(".steps", /^Rule\s+stops[^]+Subscription[^]+Node[^]+Queue[^]+Delivery/);
    },

    async "charts are drawn, say their values in words, and follow the theme"({ open }) {
        const tab = await open(undefined, { ...DESKTOP, colorScheme: "dark" });
        await tab.go("");
        const chart = tab.page.getByRole("img", { name: /^Messages in the last .* in: now [1-9]/ });
        const hasLine = (colour) =>
            chart.locator("canvas").evaluate((canvas, colour) => {
                const { data } = canvas.getContext("2d").getImageData(0, 0, canvas.width, canvas.height);
                return data.some((_, at) => at % 4 === 0 && colour.every((value, part) => Math.abs(data[at + part] - value) < 4));
            }, colour);
        await eventually("the line has its dark colour", () => hasLine([0x62, 0xa0, 0xff]));
        await tab.press("Light theme");
        await eventually("the line has its light colour", () => hasLine([0x1f, 0x6f, 0xeb]));
        await tab.press("n2");
        await tab.sees('[aria-label="Connections"] .legend', /^n2\s+\d+$/);
        await tab.page.reload();
        await tab.sees('[aria-pressed="true"]', /^n2$/);
        await tab.sees("header", "Dark theme");
    },

    async "clients are filtered and paged, and a bad filter is explained"({ open }) {
        const tab = await open();
        await tab.go("clients", { contains: "sensor-" });
        await tab.sees("tbody tr:last-child", "sensor-050");
        await tab.press("Next");
        await tab.sees("tbody tr:first-child", "sensor-051");
        await tab.press("Previous");
        await tab.sees("tbody tr:first-child", "sensor-001");
        await tab.page.locator("[name=node]").selectOption("n3");
        await tab.page.locator("[name=version]").selectOption("3.1.1");
        await tab.sees("tbody td:first-child", /^sensor-009\nsensor-021\nsensor-033\nsensor-045\nsensor-057$/);
        tab.expected = /status of 400/;
        await tab.fill("Address", "10.0.0");
        await tab.page.keyboard.press("Enter");
        await tab.sees(".note.bad", "10.0.0");
        assert.equal(await tab.page.locator("tbody").count(), 0);
    },

    async "a column sorts all pages of a list, and amounts by their units"({ open }) {
        const tab = await open();
        await tab.go("clients", { contains: "sensor-" });
        await tab.sees("tbody tr:last-child", "sensor-050");
        await tab.press("Client");
        await tab.press("Client");
        await tab.sees('th[aria-sort="descending"]', "Client");
        await tab.sees("tbody tr:first-child", "sensor-060");
        await tab.press("Next");
        await tab.sees("tbody td:first-child", /^sensor-010\n[^]*sensor-001$/);
        await tab.press("Client");
        await tab.sees("tbody tr:first-child", "sensor-001");
        const sorted = await tab.page.evaluate(async () => {
            const order = new (await import(new URL("order.js", document.querySelector("script[type=module]").src))).Order(() => {});
            order.toggle("x");
            const lists = [
                ["1.5 KiB", "–", "2 MiB", "900 B"],
                ["1,200", "35", "1.1k/s"],
                ["2 h 5 min", "59 s", "3 min 1 s"],
                ["10.0.0.10", "10.0.0.9"],
            ];
            return lists.map((list) => order.arrange(list, [["x", (text) => text]]).join(" < "));
        });
        assert.deepEqual(sorted, [
            "900 B < 1.5 KiB < 2 MiB < –",
            "35 < 1.1k/s < 1,200",
            "59 s < 3 min 1 s < 2 h 5 min",
            "10.0.0.9 < 10.0.0.10",
        ]);
    },

    async "polling keeps focus, selection and scroll position, and pauses in a hidden tab"({ open }) {
        const tab = await open();
        const { page } = tab;
        await tab.go("slow", { by: "rate" });
        await page.setViewportSize({ width: 1360, height: 400 });
        await page.getByRole("link", { name: "control-room" }).focus();
        const place = () => page.evaluate(() => [document.activeElement.innerText, getSelection().toString(), scrollY]);
        await page.evaluate(() => getSelection().selectAllChildren(document.activeElement) ?? scrollTo(0, 60));
        await tab.polls("top", 2);
        assert.deepEqual(await place(), ["control-room", "control-room", 60]);
        const asked = new Set(tab.requests.map((url) => /api\/v1\/(\w+)/.exec(url)?.[1]).filter(Boolean));
        assert.deepEqual([...asked].sort(), ["me", "status", "top"]);

        // Headless tabs are never hidden, so the test says so itself.
        const hide = (value) =>
            page.evaluate((value) => {
                Object.defineProperty(document, "hidden", { value, configurable: true });
                document.dispatchEvent(new Event("visibilitychange"));
            }, value);
        await hide(true);
        await page.waitForTimeout(500);
        const before = tab.requests.length;
        await page.waitForTimeout(3000);
        assert.equal(tab.requests.length, before);
        await Promise.all([tab.polls("top", 1), hide(false)]);
    },
};
