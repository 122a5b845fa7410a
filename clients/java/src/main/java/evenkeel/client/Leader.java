package evenkeel.client;

/**
 * Who leads an election.
 *
 * @param token that of its lock
 */
public record Leader(Entry entry, long token) {
  public Bytes value() {
    return entry.value();
  }
}
