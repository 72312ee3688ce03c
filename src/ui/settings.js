// The form for a record whose write changes only the given fields: a user, a role or a mount's tuning.

/** @import { Values } from "./inputs.js" */
/** @import { Fields } from "./schema.js" */
/** @import { Page } from "./screen.js" */
import { encodePath, except, read, write } from "./api.js";
import { createInputs } from "./inputs.js";
import { canonical } from "./json.js";
import { createForm, needs, notifyDone } from "./screen.js";

/**
 * Reads the record at `path` and returns its form. These routes have no check-and-set, so the
 * form compares before it writes, and can miss a write in between.
 * @param {Page} page
 * @param {string} path
 * @param {Fields} fields
 * @param {{first?: string[], omit?: string[]}} layout
 */
export async function createSettings(page, path, fields, layout) {
  /** @returns {Promise<Values | undefined>} */
  const load = () => read(encodePath(path)).catch(except(404)).catch(needs("read", path));
  let base = await load();
  if (!base) throw new Error(`there is nothing at ${path}`);
  const inputs = createInputs(fields, base, layout);
  page.isChanged = inputs.isChanged;
  return createForm("Save", inputs.elements, async () => {
    const changes = inputs.changes();
    if (!inputs.isChanged()) throw new Error("nothing has changed");
    const now = await load();
    // The write would create it again, with only the changed fields.
    if (!now) throw new Error(`not saved: another client has deleted ${path}`);
    const conflicts = Object.keys(changes).filter((it) => canonical(now[it]) !== canonical(base?.[it]));
    if (conflicts.length > 0) {
      base = { ...base, ...Object.fromEntries(conflicts.map((it) => [it, now[it]])) };
      const theirs = conflicts.map((it) => `${it} to ${JSON.stringify(now[it] ?? null)}`).join(" and ");
      throw new Error(`not saved: another client has set ${theirs}. Save again to replace that change`);
    }
    notifyDone(`Saved ${path}.`, await write(encodePath(path), changes).catch(needs("update", path)));
    page.go();
  });
}
