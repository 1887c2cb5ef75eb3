/** Repeats an unanswered attempt on a program's only address, where a balancer may have picked a lost host. */

import { BrokerUnavailable } from "../errors.js";
import type { Welcomed } from "../generated/messages.js";
import type { Connection } from "./connection.js";
import type { Dial } from "./routes.js";

const REPEAT_MS = 500;
const REPEATS_MAX = 8;

export interface Handshake {
  connection: Connection;
  welcome: Promise<Welcomed>;
}

/**
 * Return the handshake that decides the attempt, once it has ended, and close the others. That is the first,
 * unless a node answers a repeat sooner.
 */
export async function withRepeats(first: Handshake, begin: (dial: Dial) => Handshake): Promise<Handshake> {
  const { dial } = first.connection;
  if (!dial.isRepeated) return first;
  const all = [first];
  const deciding = Promise.withResolvers<Handshake>();
  const follow = (handshake: Handshake): void => {
    const onEnd = (): void => {
      if (handshake === first || handshake.connection.dial.reached) deciding.resolve(handshake);
    };
    handshake.welcome.then(onEnd, onEnd);
  };
  follow(first);
  const timer = setInterval(() => {
    const isUnanswered = dial.endpoints.length > 0 && !all.some((each) => each.connection.dial.reached);
    if (!isUnanswered || all.length > REPEATS_MAX) return;
    const repeat = begin({ ...dial, endpoints: [] });
    all.push(repeat);
    follow(repeat);
  }, REPEAT_MS);
  const decided = await deciding.promise;
  clearInterval(timer);
  for (const each of all)
    if (each !== decided) each.connection.close(new BrokerUnavailable("another attempt was answered first"));
  return decided;
}
