package evenkeel.client;

/** How recent a read must be. */
public enum Consistency {
  /** Sees every write that was acknowledged before the read began. */
  LINEARIZABLE,
  /** May miss recent writes, and needs no leader. */
  STALE;

  int number() {
    return this == STALE
        ? evenkeel.v1.RecordsOuterClass.Consistency.CONSISTENCY_STALE_VALUE
        : evenkeel.v1.RecordsOuterClass.Consistency.CONSISTENCY_LINEARIZABLE_VALUE;
  }
}
