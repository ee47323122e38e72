// Nodes drain, die and return while the page is open.

import assert from "node:assert/strict";

import { connect } from "../fleet.mjs";
import { eventually } from "../tools.mjs";

export const steps = {
    async "another node is drained, and the drain is undone"({ open, nodes }) {
        const client = await connect(nodes[1], "drained");
        const tab = await open();
        await tab.go("nodes");
        await tab.press("Drain n2");
        await tab.confirm("Drain");
        await eventually("the client is sent away", () => !client.connected);
        await tab.sees('table[aria-label="Members"]', /n2\s+draining/);
        await tab.press("Undo drain n2");
        await tab.confirm("Undo drain");
        await eventually("n2 takes clients", () => connect(nodes[1], "drained"));
    },

    async "a zone that is down is not green"({ open, nodes: [n1] }) {
        const [tab, json] = [await open(), await n1.api("status")];
        json.survives.zones = ["a", "b", "c"].map((name, up) => ({ name, nodes: 2, up, needed_by: [] }));
        await tab.page.route("**/api/v1/status", (route) => route.fulfill({ json }));
        await tab.go("nodes");
        await tab.sees('table[aria-label="Zones"] tr:has(.bad):not(:has(.ok))', /^a\s+down\s+0 of 2/);
        await tab.sees('table[aria-label="Zones"] tr:has(.warn)', /^b\s+partly down/);
    },

    async "a node dies and returns, and is the one that was restarted last"({ open, nodes: [n1, n2] }) {
        const [other, own, live] = [await open(n1.url), await open(n2.url), await open(n2.url)];
        own.expected = live.expected = /net::ERR_|WebSocket connection/;
        await Promise.all([other.go(""), own.go("clients"), live.go("live", { filter: "plant/#" })]);
        await other.sees("main", "Restarted last");
        await other.sees(".problems", "would survive the loss of any one node");
        await own.sees("tbody", "archiver");
        // The first frame of a live view has no messages. The node must not die before the view has one to keep.
        await live.sees("main", "watching", "plant/line-");

        await n2.kill();
        await other.sees(".note", /This is incomplete: node n2/);
        await own.sees("main", "n2, the node that serves this page, does not answer", "old data", "archiver");
        await live.sees("main", "interrupted", "plant/line-");
        await own.assertAccessible();
        await other.sees("body", "2 of 3 nodes up");
        const { problems } = await n1.api("status");
        assert.match(problems.join(), /n2/);
        await other.sees(".problems", /^n1[^:]*: .*n2/m);
        await other.sees(".problems", /^(?![^]*leave --force)[^]*start it again/);
        await other.go("nodes");
        await other.sees("main", "n2 is down", /n2\s+down/, "would survive no loss of a node", "node n1 or n3");
        await other.press("Drain n3");
        await other.sees("dialog", "Do not stop it");
        await other.press("Cancel");

        await n2.start();
        await own.sees("main", /^(?![^]*(old data|does not answer))[^]*archiver/);
        await live.sees("main", "watching");
        await other.sees('table[aria-label="Members"] tr:has-text("restarted last")', /^n2/);
        await other.go("");
        await other.sees("main", /Restarted last\s+n2\s+Started [^,\n]* ago\n/);
    },
};
