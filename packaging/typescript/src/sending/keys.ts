/** Key templates such as `"{tenant}/{order.id}"`, which must give the same key as they do in Python. */

import { BadRequest } from "../errors.js";
import { NAME_CHARS_MAX } from "../generated/constants.js";
import { idFromText, idToText } from "../ids.js";
import { fitsName, show } from "../text.js";

/** What `tq-admin typescript` writes out about the parameters of a Python task. */
export interface Parameters {
  /** The one that receives the previous result of a chain, or `null` if there is none. */
  first?: string | null;
  /** The defaults of the fields that templates name. */
  defaults?: Record<string, string | number>;
  /** The fields that Python formats as UUIDs. */
  uuids?: readonly string[];
}

const PIECE = /\{\{|\}\}|\{([^{}]*)\}|[{}]/g;
const FIELD = /^[\p{L}_][\p{L}\d_]*(\.[\p{L}\d_]+|\[[^\]]+\])*$/u;

/** What turns the templates of a task into its keys and costs. */
export type KeySource = Pick<Keys, "taskType" | "key" | "unique" | "cost">;

/** Formats the templates of a task for one input. Each method throws BadRequest. */
export class Keys {
  constructor(
    readonly taskType: string,
    readonly input: unknown,
    readonly parameters: Parameters,
  ) {}

  key(template: string | null | undefined): string {
    return template ? this.#checked(this.#format(template)) : "";
  }

  unique(template: string): string {
    return this.#checked(`${this.taskType}(${this.#format(template)})`);
  }

  /** Returns NaN unless the template is one field that holds a number. */
  cost(template: string): number {
    const value = this.#value(/^\{(.*)\}$/.exec(template)?.[1] ?? "", template);
    return typeof value === "number" ? value : NaN;
  }

  #format(template: string): string {
    if (typeof this.input === "object" && this.input && Object.hasOwn(this.input, template)) {
      throw this.#refusal(template, `is the same for every input; write "{${template}}"`);
    }
    return template.replace(PIECE, (piece, field: string | undefined = "") => {
      if (piece === "{{" || piece === "}}") return piece.slice(1);
      const value = this.#value(field, template);
      if (this.parameters.uuids?.includes(field))
        return idToText(idFromText(value, `${this.taskType}: ${field}`));
      if (typeof value === "string" || typeof value === "bigint" || Number.isSafeInteger(value))
        return String(value);
      throw this.#refusal(template, `needs ${field} to be a string or an integer, not ${show(value)}`);
    });
  }

  #value(field: string, template: string): unknown {
    if (!FIELD.test(field))
      throw this.#refusal(template, 'may have only plain fields, as in "{tenant}" or "{order.id}"');
    let value = this.input;
    for (const [name] of field.matchAll(/(?<=\[)[^\]]+|[^.[\]]+/g)) {
      value = typeof value === "object" && value ? (value as Record<string, unknown>)[name] : undefined;
    }
    return value === undefined ? this.parameters.defaults?.[field] : value;
  }

  /** Python replaces such a key with a BLAKE2b hash of a size that Node cannot compute. */
  #checked(key: string): string {
    if (fitsName(key)) return key;
    throw new BadRequest(
      `${this.taskType}: the key ${show(key)} must have at most ${NAME_CHARS_MAX} printable characters`,
    );
  }

  #refusal(template: string, problem: string): BadRequest {
    return new BadRequest(`${this.taskType}: the template ${show(template)} ${problem}`);
  }
}
