package evenkeel.client;

/** What the attempts of one write may have done. It outlives a call that is abandoned. */
final class Doubt {
  /** When the first attempt was sent that may have been applied. */
  long since = Time.NEVER;

  boolean exists() {
    return since != Time.NEVER;
  }

  void add(long sentAt) {
    since = Math.min(since, sentAt);
  }
}
