// Asks the server what a token or a set of policies may do at a path, and which rule decides that.

import * as address from "./address.js";
import { watchSession, write } from "./api.js";
import { create } from "./dom.js";
import { createText } from "./inputs.js";
import { createForm, createLink, createSection } from "./screen.js";

/**
 * @typedef {object} Explanation `sys/policies/explain`
 * @property {string[]} capabilities
 * @property {string} summary
 * @property {{policy: string, path: string, capabilities: string[], decides: boolean,
 *   reason: string}[]} rules
 * @property {{name: string, sources: string[], note: string}[]} policies
 * @property {string[]} hints
 */

const ROUTE = "sys/policies/explain";

/** What a question needs, by its subject. @type {Record<string, string>} */
const NEEDS = {
  self: "update on sys/capabilities-self",
  policies: "read on each of these policies",
  accessor: "update on sys/capabilities-accessor and auth/token/lookup-accessor",
};

/** The last path asked about. Saving a policy draws the page again, and the next question is the same. */
let last = { path: "", isStale: watchSession() };

/**
 * @param {string} policy The policy in the editor, if any.
 * @param {() => boolean} isUnsaved
 */
export function createExplanation(policy, isUnsaved) {
  const path = createText("Path", "path", "An API path, such as secret/data/app/db.");
  const names = createText("Policy names", "policies", "Separated by commas.");
  const accessor = createText("Token accessor", "accessor");
  const subject = Object.assign(create("select", ""), { name: "subject" });
  subject.append(
    new Option("Your token", "self"),
    new Option("A set of policies", "policies", false, !!policy),
    new Option("Another token", "accessor"),
  );
  [path.input.value, names.input.value] = [last.isStale() ? "" : last.path, policy];
  const choose = () => {
    for (const { label, input } of [names, accessor]) {
      label.hidden = input.disabled = subject.value !== input.name;
    }
  };
  subject.addEventListener("change", choose);
  choose();

  const result = Object.assign(create("div", "explanation"), { role: "status" });
  const ask = async () => {
    result.replaceChildren();
    last = { path: path.input.value, isStale: watchSession() };
    // A policy's name may itself contain a comma.
    const typed = names.input.value === policy ? [policy] : names.input.value.split(",");
    const answer = await write(ROUTE, {
      path: path.input.value,
      ...(subject.value === "policies" && { policies: typed.map((it) => it.trim()).filter(Boolean) }),
      ...(subject.value === "accessor" && { accessor: accessor.input.value.trim() }),
    }).catch((error) => {
      // A longer message already names its cause.
      if (error.message !== "permission denied") throw error;
      throw new Error(`permission denied: the token needs ${NEEDS[subject.value]}`);
    });
    const caution = isUnsaved() ? "This is about the saved policies, without your unsaved edit." : "";
    result.append(create("p", "alert warn", caution), ...present(answer));
  };
  const inputs = [path.label, create("label", "", "For", subject), names.label, accessor.label];
  const section = createSection("Explain access");
  section.classList.add("explain");
  section.append(createForm("Explain", inputs, ask), result);
  return section;
}

/** @param {Explanation} explanation */
function present({ capabilities, summary, rules, policies, hints }) {
  const link = (/** @type {string} */ name) => createLink(name, address.to("policies", name));
  const badges = capabilities.map((it) => create("span", `badge ${it === "deny" ? "bad" : "good"}`, it));
  const ruleItems = rules.map((rule) => create("li", rule.decides ? "decides" : "",
    create("code", "", rule.path), " in ", link(rule.policy), `: ${rule.capabilities.join(", ")} `,
    rule.decides ? create("span", "badge", "decides") : "", create("small", "", rule.reason)));
  const policyItems = policies.map(({ name, sources, note }) =>
    create("li", "", link(name), create("small", "", sources.join(", ")), create("small", "", note)));
  /** @param {string} title @param {Node[]} items */
  const list = (title, items) => (items.length ? [create("h3", "", title), create("ul", "", ...items)] : []);
  return [
    create("div", "buttons", ...badges),
    create("p", "", summary),
    ...hints.map((hint) => create("p", "alert warn", hint)),
    ...list("Rules", ruleItems),
    ...list("Policies", policyItems),
  ];
}
