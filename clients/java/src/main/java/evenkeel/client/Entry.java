package evenkeel.client;

import evenkeel.v2.RecordsOuterClass;
import java.time.Duration;
import java.util.Optional;
import org.jspecify.annotations.Nullable;

/** A record, as it was read. */
public final class Entry {
  private final RecordsOuterClass.Record message;

  Entry(RecordsOuterClass.Record message) {
    this.message = message;
  }

  public Bytes key() {
    return new Bytes(message.getKey());
  }

  public Bytes value() {
    return new Bytes(message.getValue());
  }

  /** Counts the key's writes since its last delete. */
  public long version() {
    return message.getVersion();
  }

  public int partition() {
    return message.getPartitionId();
  }

  /** The write's index in the log of its partition. */
  public long position() {
    return message.getPosition();
  }

  /** Empty in the change of a delete, and while the cluster has no UUID. */
  public Optional<Revision> revision() {
    return message.hasRevision()
        ? Optional.of(new Revision(message.getRevision()))
        : Optional.empty();
  }

  /** Empty for a permanent record. */
  public Optional<Duration> ttl() {
    return message.getTtlMs() == 0
        ? Optional.empty()
        : Optional.of(Duration.ofMillis(message.getTtlMs()));
  }

  /** About how much of the TTL was left. Equality ignores it. */
  public Optional<Duration> expiresIn() {
    return ttl().map(ttl -> Duration.ofMillis(message.getExpiresInMs()));
  }

  @Override
  public boolean equals(@Nullable Object other) {
    return other instanceof Entry entry && timeless().equals(entry.timeless());
  }

  @Override
  public int hashCode() {
    return timeless().hashCode();
  }

  @Override
  public String toString() {
    return "Entry[key=" + key() + ", " + value().size() + " bytes, version=" + version() + "]";
  }

  private RecordsOuterClass.Record timeless() {
    return message.toBuilder().clearExpiresInMs().build();
  }
}
