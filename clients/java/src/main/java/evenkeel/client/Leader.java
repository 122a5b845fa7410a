package evenkeel.client;

/**
 * Who leads an election.
 *
 * @param token that of its lock, or 0 if it was taken below cluster version 0.5
 */
public record Leader(Entry entry, long token) {
  public Bytes value() {
    return entry.value();
  }
}
