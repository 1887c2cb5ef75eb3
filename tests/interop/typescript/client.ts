// Submits a task and reads its result through the generated types.
import createClient from "openapi-fetch";
import type { components, paths } from "./schema.js";

type NewTask = components["schemas"]["NewTask"];

// @ts-expect-error: the types must be precise enough to reject a task without its type,
export const untyped: NewTask = { queue: "mail" };
// @ts-expect-error: and a misspelt field.
export const misspelt: NewTask = { task_type: "add", max_retires: 1 };
export const minimal: NewTask = { task_type: "add" };

export async function add(baseUrl: string, a: number, b: number): Promise<unknown> {
  const client = createClient<paths>({ baseUrl });
  const submitted = await client.POST("/api/v1/tasks", {
    body: { task_type: "add", payload_json: { a, b }, priority: "high", retry: { strategy: "fixed" } },
  });
  if (submitted.error) throw new Error(submitted.error.error);
  const task = await client.GET("/api/v1/tasks/{task_id}", {
    params: { path: { task_id: submitted.data.task_id }, query: { wait: 30 } },
  });
  if (task.error) throw new Error(task.error.error);
  return task.data.result_decoded?.value;
}
