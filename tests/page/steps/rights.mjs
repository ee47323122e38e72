// Roles and users are changed on the page, and nobody overwrites the change of another.

import assert from "node:assert/strict";

import { PHONE } from "../browser.mjs";
import { connect } from "../fleet.mjs";
import { eventually } from "../tools.mjs";

export const steps = {
    async "a role is added, edited after a warning, and removed"({ open, nodes }) {
        const tab = await open();
        tab.expected = /status of (400|409|412)/;
        await tab.go("roles");
        await tab.press("Add a role");
        await tab.fill("Name", "reader");
        await tab.write("Rules", '[{"effect": "allow", "topic": "a"}]');
        await tab.isTold("Add role", "unknown key topic");
        await tab.write("Rules", '[{"effect": "allow", "topics": ["books/\u00a0/#"]}]');
        await tab.assertAccessible();
        await tab.confirm("Add role");
        const { secret } = await nodes[0].api("users", "POST", { name: "librarian", roles: ["reader"], generate_secret: true });
        const client = await connect(nodes[1], "librarian", { username: "librarian", password: secret });
        await client.subscribeAsync("books/\u00a0/#", { qos: 1 });

        await tab.press("Edit reader");
        await tab.confirm("Save");
        assert.deepEqual((await nodes[0].api("roles/reader")).rules[0].topics, ["books/\u00a0/#"]);
        await tab.press("Edit reader");
        await tab.write("Rules", '[{"effect": "deny"}]');
        await tab.isTold("Save", "librarian");
        await nodes[1].api("roles", "POST", { name: "reader", rules: [{ effect: "allow" }] });
        await tab.isTold("Save anyway", "changed or removed meanwhile");
        await tab.press("Cancel");
        await tab.press("Edit reader");
        await tab.write("Rules", '[{"effect": "deny"}]');
        await tab.isTold("Save", "librarian");
        await tab.confirm("Save anyway");
        await tab.sees("tbody", /reader\s+deny publish and subscribe: all/);

        await tab.press("Remove reader");
        await tab.isTold("Remove role", "Users have the role reader");
        await nodes[0].api("users/librarian", "DELETE");
        await tab.confirm("Remove role");
        await assert.rejects(nodes[0].api("roles/reader"), /unknown_role/);
    },

    async "a user is changed, gets a new secret, and is removed"({ open, nodes }) {
        const username = "meter/7";
        const { secret: old } = await nodes[0].api("users", "POST", { name: username, generate_secret: true });
        const logIn = async (password) => (await connect(nodes[1], "meter", { username, password })).endAsync();
        const tab = await open(undefined, PHONE);
        tab.expected = /status of (400|412)/;
        await tab.go("users", { prefix: "meter" });
        await tab.press("Add a user");
        await tab.fill("User name", username);
        await tab.isTold("Add user", "exists already");
        await tab.press("Cancel");

        await tab.press(`New secret ${username}`);
        await tab.confirm("Make secret");
        await tab.sees("main", "and the previous one");
        await tab.assertFits();
        await tab.assertAccessible();
        await logIn(old);
        await logIn(await tab.page.locator("#secrets code").innerText());
        await eventually("the old secret ends", async () => !(await nodes[1].api("users?prefix=meter")).items[0].keeps_previous);
        await assert.rejects(logIn(old));

        await tab.press(`Change ${username}`);
        await tab.fill("Roles, separated by commas", "nobody");
        await tab.isTold("Save", "there is no role nobody");
        await tab.fill("Roles, separated by commas", "");
        await tab.write("Own rules", '[{"effect": "allow"}]');
        await tab.assertFits();
        await tab.confirm("Save");
        assert.deepEqual((await nodes[0].api("users?prefix=meter")).items[0].rules, [{ effect: "allow" }]);

        await tab.press(`Remove ${username}`);
        await tab.confirm("Remove user");
        await tab.sees("main", "No user was found");
    },
};
