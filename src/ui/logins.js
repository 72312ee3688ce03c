// The users of a userpass mount and the roles of an AppRole mount.

/** @import { Page } from "./screen.js" */
import * as address from "./address.js";
import { encodePath, except, listAll, read, send, statusOf, write } from "./api.js";
import { createCredentials } from "./credentials.js";
import { confirm } from "./dialog.js";
import { create, createButton, notify } from "./dom.js";
import { describe } from "./format.js";
import { createInputs, createText } from "./inputs.js";
import { requestFields } from "./schema.js";
import { createForm, createLink, createList, createSection, needs, notifyDone } from "./screen.js";
import { createSettings } from "./settings.js";

/**
 * @typedef {object} Kind
 * @property {string} noun
 * @property {string} folder
 * @property {string} parameter The name's parameter in the OpenAPI document.
 * @property {string[]} first The fields that are not folded away.
 * @property {string[]} creationOnly
 * @property {string} names The characters that the server accepts in a name.
 * @property {string} loss What a deletion does.
 */

/** @type {Record<string, Kind>} */
const KINDS = {
  userpass: {
    noun: "user",
    folder: "users",
    parameter: "username",
    first: ["password", "token_policies", "token_ttl"],
    creationOnly: [],
    names: 'letters, digits, "_", "-", ".", "@" and "+"',
    loss: "This deletes the user's password and settings, and the user can no longer log in.",
  },
  approle: {
    noun: "role",
    folder: "role",
    parameter: "role_name",
    first: ["token_policies", "token_ttl", "secret_id_ttl"],
    creationOnly: ["local_secret_ids", "role_id"],
    names: 'ASCII letters, digits and "_", with "-" and "." between them',
    loss: "This deletes the role's settings, role ID and secret IDs. Its applications can no longer log in.",
  },
};

export function manages(/** @type {string} */ type) {
  return Object.hasOwn(KINDS, type);
}

/** Draws `#/auth/MOUNT`, `#/auth/MOUNT?new` or `#/auth/MOUNT/NAME`. */
export async function draw(/** @type {Page} */ page, /** @type {string} */ type) {
  const [kind, [mount, name]] = [KINDS[type], page.names];
  const folder = `auth/${mount}/${kind.folder}/`;
  if (!name && page.mode !== "new") return drawList(page, kind, folder);
  page.root.replaceChildren(createLink(`‹ ${mount}/`, address.to("auth", mount), "back"));
  const request = await requestFields(`/${folder}{${kind.parameter}}`);
  if (!name) return drawCreation(page, kind, folder, createInputs(request, {}, kind));

  const path = folder + checked(name);
  const deletion = createButton("Delete", () => remove(page, kind, path), "destroys");
  const section = createSection(`${kind.noun === "user" ? "User" : "Role"} ${name}`, deletion);
  // A token may be allowed to issue secret IDs without reading the role.
  const [form, credentials] = await Promise.all([
    createSettings(page, path, request, { first: kind.first, omit: kind.creationOnly })
      .catch((error) => create("p", "alert", describe(error))),
    type === "approle" ? createCredentials(mount, path) : "",
  ]);
  form.querySelector("[name=password]")?.setAttribute("placeholder", "Unchanged");
  section.append(form);
  page.root.append(create("div", "beside", section, credentials));
}

/** @param {Page} page @param {Kind} kind @param {string} folder */
async function drawList(page, { noun }, folder) {
  const [mount] = page.names;
  const add = createLink(`Create a ${noun}`, `${address.to("auth", mount)}?new`, "button primary");
  const section = createSection(`${noun === "user" ? "Users" : "Roles"} of ${mount}/`, add);
  try {
    const links = (await listAll(folder)).map((name) => createLink(name, address.to("auth", mount, name)));
    section.append(links.length > 0 ? createList(links) : create("p", "muted", `There is no ${noun} yet.`));
  } catch (error) {
    if (statusOf(error) !== 403) throw error;
    const name = createText(`The token may not list ${folder}. Open a ${noun} by name`, "name");
    const open = async () => page.go(address.to("auth", mount, checked(name.input.value.trim())));
    section.append(createForm("Open", [name.label], open));
  }
  page.root.append(section);
}

/**
 * @param {Page} page @param {Kind} kind @param {string} folder
 * @param {ReturnType<typeof createInputs>} inputs
 */
function drawCreation(page, { noun, names }, folder, inputs) {
  const field = createText("Name", "name");
  page.isChanged = inputs.isChanged;
  const save = async () => {
    const [name, changes] = [checked(field.input.value.trim()), inputs.changes()];
    const path = folder + name;
    // The same request creates and updates, so it would replace an existing password.
    const status = await read(encodePath(path)).then(() => 200, (error) => {
      except(403, 404)(error);
      return statusOf(error);
    });
    if (status === 200) throw new Error(`the ${noun} ${name} already exists`);
    const body = [create("p", "", `The token may not read ${path}. If it exists, this changes it.`)];
    const question = { title: `Write ${name}?`, body, verb: "Write", isDestructive: true };
    if (status === 403 && !(await confirm(question))) return;
    const response = await write(encodePath(path), changes).catch(needs("create", path)).catch((error) => {
      throw error.message === "unsupported path" ? new Error(`invalid name "${name}": use ${names}`) : error;
    });
    notifyDone(`Saved the ${noun} ${name}.`, response);
    page.go(address.to("auth", page.names[0], name.toLowerCase()));
  };
  page.root.appendChild(createSection(`Create a ${noun}`))
    .append(createForm("Create", [field.label, ...inputs.elements], save));
}

/** @param {Page} page @param {Kind} kind @param {string} path */
async function remove(page, { noun, loss }, path) {
  const [mount, name] = page.names;
  const tokens = "Tokens from earlier logins stay valid until they expire, but cannot be renewed.";
  const body = [create("p", "", loss), create("p", "", tokens)];
  const question = { title: `Delete the ${noun} ${name}?`, body, verb: "Delete", isDestructive: true };
  if (!(await confirm(question))) return;
  await send(encodePath(path), { method: "DELETE" }).catch(needs("delete", path));
  notify(`Deleted the ${noun} ${name}.`, "good");
  page.go(address.to("auth", mount));
}

/** A slash would select another route, such as that of another user's password. */
function checked(/** @type {string} */ name) {
  if (/^[^/]+$/.test(name)) return name;
  throw new Error(`invalid name "${name}": it must not be empty or contain "/"`);
}
