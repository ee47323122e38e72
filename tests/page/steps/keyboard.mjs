// The page works without a pointer.

import assert from "node:assert/strict";

import { connect } from "../fleet.mjs";
import { eventually } from "../tools.mjs";

const hasFocus = (tab, text) =>
    eventually(`the focus is on "${text}"`, async () => (await tab.focused()).split("\n")[0] === text);

export const steps = {
    async "the keyboard alone finds a client and closes it"({ open, nodes }) {
        const client = await connect(nodes[1], "by-keyboard");
        const tab = await open();
        const { keyboard } = tab.page;
        await tab.go("shares");
        await tab.settled();
        await keyboard.press("Tab");
        await hasFocus(tab, "Skip to content");
        assert.notEqual(await tab.page.evaluate(() => getComputedStyle(document.activeElement).outlineStyle), "none");
        await keyboard.press("Enter");
        await hasFocus(tab, "Shared groups");
        await tab.tabTo("Clients");
        await keyboard.press("Enter");
        await tab.sees("h1:focus", "Clients");
        await tab.tabTo("Search");
        await keyboard.type("by-key");
        await tab.sees("tbody", /^by-keyboard[^\n]*$/);
        await tab.tabTo("by-keyboard");
        await keyboard.press("Enter");
        await tab.sees("h1:focus", "by-keyboard");
        await tab.sees("main", "to n2");
        await tab.tabTo("Close connection");
        await keyboard.press("Enter");
        await hasFocus(tab, "Cancel");
        await tab.assertAccessible();
        await keyboard.press("Escape");
        await hasFocus(tab, "Close connection");
        assert(client.connected);
        for (const key of ["Enter", "Tab", "Enter"]) await keyboard.press(key);
        await eventually("the client is closed", () => !client.connected);
        await tab.sees("main", "not connected", "disconnected");
        await hasFocus(tab, "Close connection");
    },

    async "the keyboard alone walks the tree"({ open }) {
        const tab = await open();
        const walk = async (...moves) => {
            for (const [key, text] of moves) {
                await tab.page.keyboard.press(key);
                await hasFocus(tab, text);
            }
        };
        await tab.go("topics");
        await tab.settled();
        await tab.tabTo("Go");
        await tab.page.keyboard.press("Tab");
        await walk(["p", "plant"], ["c", "config"], ["ArrowRight", "config"]);
        await tab.sees(".tree", "gateway");
        await walk(["ArrowRight", "firmware"], ["ArrowDown", "gateway"], ["ArrowUp", "firmware"], ["Enter", "firmware"]);
        await tab.sees("pre", "0000  7f 45 4c 46 00 01 fe ff");
        await walk(["ArrowLeft", "config"], ["ArrowLeft", "config"], ["ArrowDown", "fleet"]);
        await tab.page.keyboard.press("End");
        await tab.sees(".tree > :last-child:focus", /./);
        await tab.page.keyboard.press("Home");
        await tab.sees(".tree > :first-child:focus", /./);
        await tab.tabTo("Text");
        await tab.page.keyboard.press("Space");
        await tab.sees("pre", "ELF\\0\\u{1}");
    },
};
