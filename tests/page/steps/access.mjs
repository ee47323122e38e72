// Tokens and roles, at n3.

import assert from "node:assert/strict";

import { flotte, newToken } from "../cluster.mjs";

async function signIn(tab, token) {
    tab.expected = /status of 401/;
    await tab.fill("Token", token);
    await tab.press("Sign in");
}

async function openWithToken(open, node, token, path, params) {
    const tab = await open(node.url);
    tab.expected = /status of 401/;
    await tab.go(path, params);
    await signIn(tab, token);
    return tab;
}

export const steps = {
    async "a viewer reads everything and can change nothing"({ open, nodes, tokens }) {
        const tab = await openWithToken(open, nodes[2], "x".repeat(40), "live", { filter: "plant/#" });
        await tab.sees("main", "wrong or revoked");
        await tab.assertAccessible();
        await signIn(tab, tokens.viewer);
        await tab.sees("body", "bob · viewer", "plant/line-");
        for (const [path, params, ...names] of [
            ["client", { id: "archiver" }, "Close connection", "Purge session", "Ban", "Start trace"],
            ["bans", {}, "Add a ban"],
            ["users", {}, "Add a user"],
            ["roles", {}, "Add a role"],
            ["sinks", {}, "Add a sink"],
            ["topics", { topic: "config/gateway" }, "Delete"],
            ["publish", {}, "Publish"],
            ["nodes", {}, "Drain n1"],
        ]) {
            await tab.go(path, params);
            for (const name of names) assert(await tab.page.getByRole("button", { name, exact: true }).isDisabled(), name);
        }
        await tab.page.reload();
        await tab.sees("main", "restarted last");
        const stored = () => tab.page.evaluate(() => [Object.values(sessionStorage), localStorage.length, document.cookie]);
        assert.deepEqual(await stored(), [[tokens.viewer], 0, ""]);
        assert(!tab.requests.some((url) => url.includes(tokens.viewer)));
        await tab.press("Sign out");
        await tab.sees("h1", "Sign in");
        assert.deepEqual(await stored(), [[], 0, ""]);
    },

    async "an operator publishes, a 403 is explained, and a revoked token ends the visit"({ open, nodes, tokens }) {
        const token = newToken("carol", "operator");
        const reload = () => flotte("ctl", "--data-dir", "n3", "reload");
        reload();
        const tab = await openWithToken(open, nodes[2], token, "publish", { topic: "signs/hall-2" });
        await tab.press("Publish");
        await tab.sees("main", "See who gets it");

        const swap = (token) => tab.page.evaluate((token) => sessionStorage.setItem("flotte.token", token), token);
        tab.expected = /status of 40[13]/;
        await swap(tokens.viewer);
        await tab.press("Publish");
        await tab.sees(".note.bad", "needs the role operator");
        await swap(token);

        flotte("token", "revoke", "tokens", "carol");
        reload();
        await tab.go("slow");
        await tab.sees("main", "Sign in", "wrong or revoked");
    },
};
