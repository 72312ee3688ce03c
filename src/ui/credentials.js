// What an application needs to log in with an AppRole role: the role ID, a secret ID and the request.

import { encodePath, except, read, write } from "./api.js";
import { copyText, create, createButton, createMasked } from "./dom.js";
import { dateTime, describe } from "./format.js";
import { createInputs } from "./inputs.js";
import { requestFields } from "./schema.js";
import { createForm, createSection, needs } from "./screen.js";

/** @param {string} mount @param {string} role The role's path. */
export async function createCredentials(mount, role) {
  const section = createSection("Log in an application");
  let roleId = "ROLE_ID";
  try {
    const path = `${role}/role-id`;
    const response = await read(encodePath(path)).catch(except(404)).catch(needs("read", path));
    if (!response) return "";
    roleId = response.role_id;
    section.append(createValue("role ID", roleId, create("code", "", roleId)));
  } catch (error) {
    section.append(create("p", "muted", describe(error)));
  }

  const request = await requestFields(`/auth/${mount}/role/{role_name}/secret-id`);
  const inputs = createInputs(request, {}, {});
  const result = Object.assign(create("div", "issued"), { role: "status" });
  const generate = async () => {
    const path = `${role}/secret-id`;
    const issued = await write(encodePath(path), inputs.changes()).catch(needs("update", path));
    const { cell, toggle } = createMasked("secret ID", issued.secret_id);
    const { secret_id_ttl: ttl, secret_id_accessor: accessor } = issued;
    const end = ttl ? `It expires at ${dateTime(Date.now() + 1000 * ttl)}.` : "It does not expire.";
    result.replaceChildren(
      createValue("secret ID", issued.secret_id, cell, toggle),
      create("p", "alert warn", `Copy it now: the server cannot show it again. ${end}`),
      create("small", "", `Its accessor is ${accessor}.`),
      create("p", "", "The application logs in with this request:"),
      create("pre", "", create("code", "", command(mount, roleId, "SECRET_ID"))),
      create("div", "buttons", createButton("Copy with the secret ID", () =>
        copyText(command(mount, roleId, issued.secret_id), "the command"))),
    );
  };
  section.append(createForm("Generate a secret ID", inputs.elements, generate), result);
  return section;
}

/** @param {string} name @param {string} value @param {Node} cell @param {Node[]} buttons */
function createValue(name, value, cell, ...buttons) {
  const copy = createButton("Copy", () => copyText(value, `the ${name}`));
  copy.ariaLabel = `Copy: ${name}`;
  const text = create("div", "", create("small", "", name[0].toUpperCase() + name.slice(1)), cell);
  return create("div", "heading", text, create("div", "buttons", ...buttons, copy));
}

/** @param {string} mount @param {string} roleId @param {string} secretId */
function command(mount, roleId, secretId) {
  const quote = (/** @type {string} */ text) => `'${text.replaceAll("'", "'\\''")}'`;
  const url = new URL(`../v1/auth/${encodePath(mount)}/login`, location.href).href;
  return `curl ${quote(url)} --data ${quote(JSON.stringify({ role_id: roleId, secret_id: secretId }))}`;
}
