// The confirmation that a form needs before it saves a lower retention.

import { ask } from "./agent.js";
import { close, confirmation, sheet, show } from "./dialog.js";
import { make } from "./dom.js";

/** @import {RetentionLoss, RetentionPreview} from "Api" */

/** Returns whether to save `change`, and asks first if it deletes points. @param {RetentionPreview} change @returns {Promise<boolean>} */
export async function confirmRetention(change) {
  /** @type {RetentionLoss} */
  const { warning } = await ask("site/retention-preview", "POST", change);
  if (!warning) return true;
  return new Promise(resolve => {
    const act = () => (resolve(true), close());
    const content = sheet("Lower the retention", [make("p", "", warning)], ...confirmation("Delete the points", null, act));
    show(content);
    content.closest("dialog")?.addEventListener("close", () => resolve(false), { once: true });
  });
}
