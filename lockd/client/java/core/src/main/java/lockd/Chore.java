package lockd;

/**
 * An idempotent action that must happen even if the heap is full for a moment, such as a release.
 * It is created in advance and is its own list node, so postponing it needs no memory.
 */
abstract class Chore {
  /** The chores that have failed with an {@link Error}. The engine's monitor guards the list. */
  static final class Backlog {
    private Chore first;

    void add(Chore chore) {
      if (!chore.isPostponed) {
        chore.isPostponed = true;
        chore.next = first;
        first = chore;
      }
    }

    /** Tries each chore once more. */
    void retry(Engine engine) {
      Chore chore = first;
      first = null;
      while (chore != null) {
        Chore next = chore.next;
        chore.isPostponed = false;
        chore.complete(engine);
        chore = next;
      }
    }
  }

  private Chore next;
  private boolean isPostponed;

  abstract void perform();

  /** Performs the action now, or leaves it to the engine's timer. */
  final void complete(Engine engine) {
    try {
      perform();
    } catch (Error _) {
      engine.postpone(this);
    }
  }
}
