// The policies view: the list, and the editor of one policy.

/** @import { Policy } from "./acl.js" */
/** @import { Values } from "./inputs.js" */
/** @import { Fields } from "./schema.js" */
/** @import { Page } from "./screen.js" */
import * as acl from "./acl.js";
import * as address from "./address.js";
import { allows, except, listAll, readCapabilities } from "./api.js";
import { confirm } from "./dialog.js";
import { create, createButton, notify } from "./dom.js";
import { createExplanation } from "./explain.js";
import { reason } from "./format.js";
import { createInputs, createText } from "./inputs.js";
import { requestFields } from "./schema.js";
import { createForm, createLink, createList, createSection, notifyDone, Screen } from "./screen.js";
import { createSource } from "./source.js";
import { access } from "./state.js";

const EXAMPLE = `# KV version 2 serves secret/app/db at secret/data/app/db.
path "secret/data/app/*" {
  capabilities = ["read"]
}
`;

export const screen = new Screen("policies", async (page) => {
  const name = page.names.join("/");
  const isList = !name && page.mode !== "new";
  if (!isList) page.root.append(createLink("‹ Policies", address.to("policies"), "back"));
  const section = await (isList ? createOverview(page) : createEditor(page, name));
  page.root.append(create("div", "beside", section, createExplanation(name, () => page.isChanged())));
});

/** @param {Page} page */
async function createOverview(page) {
  const add = createLink("Create a policy", `${address.to("policies")}?new`, "button primary");
  const section = createSection("Policies", add);
  const listed = await listAll(acl.FOLDER).catch(except(403));
  const field = createText(`The token may not list ${acl.FOLDER}. Open a policy by name`, "name");
  const open = async () => page.go(address.to("policies", field.input.value.trim()));
  section.append(listed
    ? createList(listed.map((name) => createLink(name, address.to("policies", name))))
    : createForm("Open", [field.label], open));
  return section;
}

/** @param {Page} page @param {string} name Empty for a new policy. */
async function createEditor(page, name) {
  const path = acl.FOLDER + name;
  const [stored, request, capabilities] = await Promise.all([
    name ? acl.load(name) : undefined,
    requestFields(`/${acl.FOLDER}{name}`),
    name ? readCapabilities([path]) : undefined,
  ]);
  if (name && !stored) throw new Error(`there is no policy named "${name}"`);
  const isFixed = name === "root" || name === "response-wrapping";
  const mayDelete = !!name && !isFixed && name !== "default" && allows(capabilities, "delete", path);
  const deletion = mayDelete && createButton("Delete", () => remove(page, name), "destroys");
  const section = createSection(name || "Create a policy", deletion);
  if (isFixed || !allows(capabilities, "update", path)) {
    const note = isFixed ? "This policy is built in and cannot be changed." : "The token may not change it.";
    const text = name === "root" ? "# Allows everything." : (stored?.policy ?? "");
    section.append(create("p", "muted", note), create("pre", "", create("code", "", text)));
  } else {
    section.append(createPolicyForm(page, name, stored, request));
  }
  return section;
}

/**
 * @param {Page} page
 * @param {string} name
 * @param {Policy | undefined} stored
 * @param {Fields} request
 */
function createPolicyForm(page, name, stored, request) {
  const field = createText("Name", "name", "The server stores it in lower case.");
  const source = createSource(stored?.policy ?? EXAMPLE, "Policy");
  const inputs = createInputs(request, stored ?? {}, { omit: ["policy", "cas"] });
  const theirs = create("div", "issued");
  page.isChanged = () => source.isChanged() || inputs.isChanged();
  let base = stored;

  const save = async () => {
    const target = name || field.input.value.trim().toLowerCase();
    const body = { ...settingsOf(base, request, inputs.changes()), policy: source.text() };
    const saved = await acl.save(target, base, body).catch((error) => {
      const line = acl.lineOf(reason(error), source.area.value);
      if (!line) throw error;
      source.pointAt(line);
      const problem = reason(error).replace(/^failed to parse policy: (line \d+: )?| on line \d+$/g, "");
      throw new Error(`line ${line}: ${problem.replace(/^(path ".*": )\1/, "$1")}`);
    });
    if (saved) {
      notifyDone(`Saved the policy ${target}.`, saved);
      access.refresh();
      return page.go(address.to("policies", target));
    }
    if (!name) throw new Error(`a policy named "${target}" already exists`);
    base = await acl.load(name);
    if (!base) throw new Error("not saved: another client has deleted the policy. Save again to create it");
    const note = create("p", "alert warn", "Another client has saved this version. Your edit is kept below.");
    theirs.replaceChildren(note, create("pre", "", create("code", "", base.policy)));
    throw new Error("not saved: another client has changed the policy. Save again to replace that change");
  };
  return createForm("Save", [name ? theirs : field.label, source.element, ...inputs.elements], save);
}

/**
 * A write replaces all of a policy's settings, so it repeats those that the user has not changed.
 * @param {Policy | undefined} base
 * @param {Fields} request
 * @param {Values} changes
 */
function settingsOf(base, request, changes) {
  const kept = Object.entries(base ?? {})
    .filter(([field]) => field in request && !(field === "expiration" && changes.ttl));
  const settings = Object.entries({ ...Object.fromEntries(kept), ...changes });
  return Object.fromEntries(settings.filter(([, value]) => value !== "" && value !== 0));
}

/** @param {Page} page @param {string} name */
async function remove(page, name) {
  const loss = "Every token, user, role and group with this policy loses what it grants at once, " +
    "and is no longer bound by what it denies. The server keeps no copy of its text.";
  const question = { title: `Delete the policy ${name}?`, body: [create("p", "", loss)] };
  if (!(await confirm({ ...question, verb: "Delete", isDestructive: true }))) return;
  await acl.remove(name);
  notify(`Deleted the policy ${name}.`, "good");
  access.refresh();
  page.go(address.to("policies"));
}
