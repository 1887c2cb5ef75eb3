// Places an order, as a web request would, and pays when the task asks for it.
import { App, Restarted } from "tq-sdk";

import { declare } from "./tasks.js";

const { checkout } = declare(new App());

const lines = [
  { item: "tea", count: 2 },
  { item: "cake", count: 1 },
];
const order = await checkout.send({ customer: "acme", lines });
for await (const request of order.stream<string>()) {
  if (request instanceof Restarted) continue; // after a crash, the request is repeated
  console.log(request);
  await order.signal("paid", "visa");
}
console.log(await order.result());
