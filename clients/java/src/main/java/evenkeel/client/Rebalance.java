package evenkeel.client;

import java.time.Duration;
import java.util.List;

/** The report of a rebalance that has ended. The names of results are those of the HTTP API. */
public record Rebalance(long id, String result, List<Rebalance.Partition> partitions) {
  /** How leaders are chosen. */
  public enum Policy {
    /** The replica with the highest priority that is caught up. */
    PRIMARY,
    /** Brokers lead equally many partitions. */
    EVEN_COUNT,
    /** Brokers lead equally many records. */
    RECORDS,
    /** The busiest broker has as little load as possible. */
    LOAD
  }

  /**
   * What happened to one partition.
   *
   * @param result such as {@code TRANSFERRED}, {@code ALREADY_LEADER} or {@code LAG_TOO_HIGH}
   * @param pause how long its writes waited
   * @param detail for people
   */
  public record Partition(int id, String result, Duration pause, String detail) {}

  /**
   * Whether every partition has its desired leader. Otherwise the result is {@code FAILED} or
   * {@code CANCELLED}.
   */
  public boolean isCompleted() {
    return result.equals("COMPLETED");
  }
}
