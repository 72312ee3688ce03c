// The views of secrets engines and auth methods: listing, enabling, tuning and disabling mounts.

/** @import { Page } from "./screen.js" */
/** @import { Mount } from "./types.js" */
import * as address from "./address.js";
import { encodePath, except, read, send, write } from "./api.js";
import { confirm } from "./dialog.js";
import { create, createButton, createRow, input, notify } from "./dom.js";
import { createInputs, createText } from "./inputs.js";
import * as logins from "./logins.js";
import { requestFields } from "./schema.js";
import { createForm, createLink, createSection, needs, notifyDone, Screen } from "./screen.js";
import { createSettings } from "./settings.js";
import { access } from "./state.js";

/**
 * @typedef {object} Table
 * @property {"engines" | "auth"} view
 * @property {string} route
 * @property {string} title
 * @property {string} noun
 * @property {string} sudo What a change needs besides its own capability.
 * @property {Record<string, string>} types The OpenAPI document does not list them.
 * @property {string[]} first The tuning fields that are not folded away.
 * @property {string[]} omit The tuning fields that do not apply.
 */

/** @type {Table} */
const ENGINES = {
  view: "engines",
  route: "sys/mounts",
  title: "Secrets engines",
  noun: "secrets engine",
  sudo: "",
  types: {
    "kv-v2": "KV version 2", kv: "KV version 1", transit: "Transit", pki: "PKI", ssh: "SSH",
    database: "Database",
  },
  first: ["description"],
  // `options` upgrades a KV mount for good, so it is left to `kv enable-versioning`.
  omit: ["options", "token_type", "user_lockout_config"],
};

/** @type {Table} */
const METHODS = {
  view: "auth",
  route: "sys/auth",
  title: "Auth methods",
  noun: "auth method",
  sudo: " and sudo",
  types: {
    approle: "AppRole", userpass: "User name and password", oidc: "OIDC", jwt: "JWT",
    kubernetes: "Kubernetes", cert: "TLS certificates",
  },
  first: ["description", "listing_visibility"],
  // A read returns the lockout's fields under other names, so the form could not show them.
  omit: ["options", "user_lockout_config"],
};

/** The server's own mounts, which cannot be disabled. */
const BUILT_IN = ["system", "cubbyhole", "identity", "token"];

/** What disabling a mount deletes, by type. @type {Record<string, string>} */
const LOSSES = {
  kv: "every secret in it, with all versions",
  generic: "every secret in it",
  transit: "its keys, so nothing that they encrypted can be decrypted again",
  pki: "its CA keys, roles and revocation lists",
  ssh: "its CA keys and roles",
  database: "its connections and roles, and revokes the database users that it created",
  userpass: "all of its users",
  approle: "all of its roles and secret IDs",
};

export const engines = new Screen("engines", (page) => draw(page, ENGINES));
export const methods = new Screen("auth", (page) => draw(page, METHODS));

/** @param {Page} page @param {Table} table */
async function draw(page, table) {
  const [name] = page.names;
  if (!name && page.mode === "new") return drawEnabling(page, table);
  const all = await read(table.route).catch(except(403));
  const known = access.reading.value;
  /** @type {Record<string, Mount>} */
  const mounts = all ?? (table === METHODS ? known?.auth : known?.mounts) ?? {};
  if (!name) return drawList(page, table, mounts, !all);

  page.root.append(createLink(`‹ ${table.title}`, address.to(table.view), "back"));
  const mount = mounts[`${name}/`];
  if (!mount) throw new Error(`there is no ${table.noun} at ${name}/ that the token may see`);
  if (page.mode !== "tune" && logins.manages(mount.type)) return logins.draw(page, mount.type);
  const section = page.root.appendChild(createSection(`Settings of ${name}/`));
  const request = await requestFields(`/${table.route}/{path}/tune`);
  section.append(await createSettings(page, `${table.route}/${name}/tune`, request, table));
}

/** @param {Page} page @param {Table} table @param {Record<string, Mount>} mounts */
function drawList(page, table, mounts, /** @type {boolean} */ isPartial) {
  const enable = createLink(`Enable ${table === METHODS ? "a method" : "an engine"}`, "", "button primary");
  enable.href = `${address.to(table.view)}?new`;
  const rows = Object.keys(mounts).sort().map((path) => createMountRow(page, table, path, mounts[path]));
  const head = create("tr", "", create("th", "", "Path"), create("th", "", "Type"), create("td", ""));
  const note = `The token may not read ${table.route}, so this list has only the mounts that it can use.`;
  page.root.appendChild(createSection(table.title, enable)).append(
    create("p", "muted", isPartial ? note : ""),
    create("table", "mounts", create("thead", "", head), create("tbody", "", ...rows)),
  );
}

/** @param {Page} page @param {Table} table @param {string} path @param {Mount} mount */
function createMountRow(page, table, path, mount) {
  const own = address.to(table.view, path.slice(0, -1));
  const isKv = mount.type === "kv" || mount.type === "generic";
  const target = isKv ? address.of(path) : logins.manages(mount.type) && own;
  const title = create("div", "", target ? createLink(path, target) : path);
  title.append(create("small", "", mount.description ?? ""));
  const tune = createLink("Settings", `${own}?tune`, "button");
  const remove = createButton("Disable", () => disable(page, table, path, mount), "destroys");
  [tune.ariaLabel, remove.ariaLabel] = [`Settings: ${path}`, `Disable: ${path}`];
  remove.hidden = BUILT_IN.includes(mount.type);
  tune.hidden = remove.hidden && table === ENGINES;
  const type = isKv ? `kv v${mount.options?.version ?? 1}` : mount.type;
  return createRow(title, type, create("div", "buttons", tune, remove));
}

/** @param {Page} page @param {Table} table */
async function drawEnabling(page, table) {
  const request = await requestFields(`/${table.route}/{path}`);
  const tuning = await requestFields(`/${table.route}/{path}/tune`);
  const options = Object.entries(table.types).map(([type, title]) => new Option(title, type));
  const type = Object.assign(create("select", "", ...options), { name: "type" });
  const path = createText("Path", "path");
  const suggest = () => (path.input.defaultValue = type.value === "kv-v2" ? "secret" : type.value);
  type.addEventListener("change", suggest);
  suggest();
  const layout = { first: table.first, omit: [...table.omit, "type", "config"] };
  const inputs = createInputs({ ...tuning, ...request }, {}, layout);
  page.isChanged = inputs.isChanged;

  const enable = async () => {
    const name = path.input.value.trim().replace(/^\/+|\/+$/g, "");
    const changes = Object.entries(inputs.changes());
    const config = Object.fromEntries(changes.filter(([field]) => !(field in request)));
    const own = Object.fromEntries(changes.filter(([field]) => field in request));
    const route = `${table.route}/${name}`;
    const response = await write(encodePath(route), { ...own, type: type.value, config })
      .catch(needs(`update${table.sudo}`, route));
    notifyDone(`Enabled ${name}/.`, response);
    await access.refresh();
    page.go(logins.manages(type.value) ? address.to(table.view, name) : address.to(table.view));
  };
  const controls = [create("label", "", "Type", type), path.label, ...inputs.elements];
  page.root.append(createLink(`‹ ${table.title}`, address.to(table.view), "back"));
  page.root.appendChild(createSection(`Enable ${table === METHODS ? "an" : "a"} ${table.noun}`))
    .append(createForm("Enable", controls, enable));
}

/** @param {Page} page @param {Table} table @param {string} path @param {Mount} mount */
async function disable(page, table, path, mount) {
  const name = path.slice(0, -1);
  const revoked = table === METHODS
    ? "Every token that it issued is revoked, including yours if you signed in with it."
    : "Its leases are revoked.";
  const loss = `This deletes ${LOSSES[mount.type] ?? "its configuration and roles"}. ${revoked}`;
  const typed = createText(`To confirm, type ${name}`, "confirmation");
  typed.input.addEventListener("input", () => {
    input("dialog-confirm").disabled = ![name, path].includes(typed.input.value);
  });
  const body = [create("p", "", loss), create("p", "", "Only a backup can bring it back."), typed.label];
  const question = { title: `Disable ${path}?`, body, verb: "Disable", isDestructive: true, isRefused: true };
  if (!(await confirm(question))) return;

  const route = `${table.route}/${name}`;
  // The list may be old, and the path may by now belong to a mount that the user has not seen.
  const now = await read(table.route).catch(except(403));
  try {
    if (now && now[path]?.accessor !== mount.accessor) {
      throw new Error(`nothing was changed: another client has disabled or replaced ${path}`);
    }
    await send(encodePath(route), { method: "DELETE" }).catch(needs(`delete${table.sudo}`, route));
    notify(`Disabled ${path}.`, "good");
  } finally {
    await access.refresh();
    page.go();
  }
}
