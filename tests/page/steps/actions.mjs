// What an operator changes on the page happens in the cluster.

import assert from "node:assert/strict";

import { connect } from "../fleet.mjs";
import { eventually } from "../tools.mjs";

export const steps = {
    async "a client is banned, and its ban is removed"({ open, nodes }) {
        const client = await connect(nodes[1], "to-ban");
        const tab = await open();
        await tab.go("client", { id: "to-ban" });
        await tab.press("Ban");
        await tab.fill("Reason (optional)", "floods the log");
        await tab.confirm("Ban");
        await eventually("the client is closed", () => !client.connected);
        await assert.rejects(connect(nodes[0], "to-ban"));
        await tab.go("bans");
        await tab.sees("tbody", /to-ban.*floods the log.*in (59 min|1 h)/);
        await tab.press("Remove the ban of to-ban");
        await tab.confirm("Remove ban");
        await tab.sees("#bans:focus", /^(?![^]*to-ban)Active bans/);
        await (await eventually("the client connects", () => connect(nodes[0], "to-ban"))).endAsync();
    },

    async "a user is added, seen online, disabled and enabled"({ open, nodes }) {
        const tab = await open();
        await tab.go("users");
        await tab.press("Add a user");
        await tab.fill("User name", "pump-7");
        await tab.confirm("Add user");
        await tab.sees("#secrets", /pump-7: \w{32}/);
        const login = { username: "pump-7", password: await tab.page.locator("#secrets code").innerText() };
        const client = await connect(nodes[1], "new-pump", login);
        await tab.go("clients", { user: "pump-7" });
        await tab.sees("tbody", /new-pump/);
        await tab.go("users");
        await tab.press("Disable pump-7");
        await tab.confirm("Disable user");
        await eventually("the client is closed", () => !client.connected);
        await assert.rejects(connect(nodes[1], "new-pump", login));
        await tab.press("Enable pump-7");
        await tab.confirm("Enable user");
        await (await eventually("the client connects", () => connect(nodes[0], "new-pump", login))).endAsync();
    },

    async "a session is purged"({ open, nodes }) {
        const client = await connect(nodes[1], "to-purge", { clean: false, properties: { sessionExpiryInterval: 600 } });
        await client.subscribeAsync("purged", { qos: 1 });
        await client.endAsync();
        await nodes[0].api("publish", "POST", { topic: "purged", payload: "1", qos: 1 });
        const tab = await open();
        await tab.go("client", { id: "to-purge" });
        await tab.sees("main", "It is offline", /Backlog\s+1\b/);
        await tab.press("Purge session");
        await tab.sees("dialog", "deletes 1 queued message and 1 subscription");
        await tab.confirm("Purge session");
        await tab.sees("main", "has no session");
    },

    async "a message is published, traced, retained and deleted"({ open, nodes }) {
        const client = await connect(nodes[1], "traced");
        const got = [];
        await client.on("message", (_, payload) => got.push(payload.toString("hex"))).subscribeAsync("tools/x", { qos: 1 });
        const tab = await open();
        await tab.go("client", { id: "traced" });
        await tab.page.getByLabel("With payloads").check();
        await tab.press("Start trace");
        await tab.sees("#trace", "recording");

        await tab.go("publish", { topic: "tools/x" });
        await tab.page.locator("[name=encoding]").selectOption("hex");
        await tab.page.getByLabel("Retain").check();
        await tab.fill("Payload", "00 f");
        await tab.press("Publish");
        await tab.sees(".note.bad", "not hex");
        await tab.fill("Payload", "00 ff 1a");
        await tab.press("Publish");
        await eventually("the subscriber gets the message", () => got.join() === "00ff1a");

        await tab.go("client", { id: "traced" });
        await tab.sees("#trace tbody", "tools/x", "00 ff 1a");
        await tab.press("Stop and delete");
        await eventually("the trace is gone", async () => (await nodes[0].api("traces")).items.length === 0);

        await tab.go("topics", { topic: "tools/x" });
        await tab.sees("pre", "00 ff 1a");
        await tab.press("Delete");
        await tab.confirm("Delete");
        await tab.sees(".tree", /^(?![^]*tools)[^]*plant/);
        assert.deepEqual((await nodes[0].api("retained?filter=tools/x")).items, []);
    },

    async "a long level of the tree is loaded in parts"({ open, nodes }) {
        const client = await connect(nodes[0], "many-topics");
        const topics = Array.from({ length: 130 }, (_, index) => `wide/w${1000 + index}`);
        await Promise.all(topics.map((topic) => client.publishAsync(topic, "x", { qos: 1, retain: true })));
        const tab = await open();
        await tab.go("topics", { topic: "wide/w1000" });
        await tab.sees(".tree", /w1099\s+Show more/);
        await tab.press("Show more", "treeitem");
        await tab.sees(".tree", /w1099\s+w1100[^]+w1129/);
    },
};
