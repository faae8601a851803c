/** The locks that an acquisition asks for. */

export interface Wants {
  /** The number of holders that each lock admits in the wanted mode. */
  holders: ReadonlyMap<string, number>;
  /** Whether one of the locks is enough. */
  isAny: boolean;
}

export function allOf(exclusive: string[], shared: string[] = []): Wants {
  const holders = new Map(shared.map((name) => [name, Number.POSITIVE_INFINITY]));
  for (const name of exclusive) {
    holders.set(name, 1);
  }
  return { holders, isAny: false };
}

export function anyOf(exclusive: string[], shared: string[] = []): Wants {
  return { ...allOf(exclusive, shared), isAny: true };
}

export function permitOf(name: string, permits: number): Wants {
  return { holders: new Map([[name, permits]]), isAny: false };
}
