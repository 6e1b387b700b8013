// Shares a worker's time between tenants, by letting them take turns.

export class Turns {
  // In the order of the rotation. A tenant is here only while it waits.
  readonly #waiting = new Map<string, (() => void)[]>();

  /**
   * Resolves when it is the tenant's turn. The event loop runs between two turns, so responses and
   * new batches never wait for more than one step of a tenant with a large backlog.
   */
  wait(tenant: string): Promise<void> {
    if (!this.#waiting.size) setImmediate(() => this.#grant());
    return new Promise((resolve) => this.#waiting.getOrInsert(tenant, []).push(resolve));
  }

  #grant(): void {
    const [tenant, queue] = this.#waiting.entries().next().value!;
    queue.shift()!();
    this.#waiting.delete(tenant);
    if (queue.length) this.#waiting.set(tenant, queue);
    if (this.#waiting.size) setImmediate(() => this.#grant());
  }
}
