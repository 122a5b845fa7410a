package evenkeel.client;

import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collections;
import java.util.List;
import java.util.stream.IntStream;

/**
 * Chooses the current gateway, at which calls begin. A gateway is named by its index in the
 * client's order. It does no I/O and reads no clock.
 */
final class Rotation {
  /** A gateway at which a call has succeeded this recently still works, whatever else fails. */
  private static final long RECENT_MILLIS = 200;

  private static final long REVIEW_MILLIS_MIN = 10_000;
  private static final long REVIEW_MILLIS_MAX = 20_000;

  /** A client with one address replaces its connection once in so many reviews. */
  private static final int REVIEWS_PER_REPLACEMENT = 20;

  /** After each return that does not last, twice as many intervals pass before the next. */
  private static final int INTERVALS_PER_RETURN_MAX = 16;

  private static final int NOWHERE = -1;
  private static final long NO_SUCCESS = -Time.NEVER;

  final List<Address> addresses;

  /** For each gateway, when a call last succeeded there. */
  private final long[] succeededAt;

  private int current;
  private long nextReview;
  private long reviews;

  /** Where the last review has taken the client. */
  private int returnedTo = NOWHERE;

  private int intervalsPerReturn = 1;

  /** The number of the first review that may return. */
  private long returnsFrom;

  /** Each client has its own order, so that those of a failed gateway spread over the others. */
  Rotation(List<Address> addresses, long now) {
    this.addresses = new ArrayList<>(addresses);
    Collections.shuffle(this.addresses);
    succeededAt = new long[addresses.size()];
    Arrays.fill(succeededAt, NO_SUCCESS);
    scheduleReview(now);
  }

  /** The time between two reviews, and the greatest age of a stream. */
  static long reviewInterval() {
    return Time.between(REVIEW_MILLIS_MIN, REVIEW_MILLIS_MAX);
  }

  int current() {
    return current;
  }

  int after(int gateway) {
    return (gateway + 1) % addresses.size();
  }

  boolean hasEverSucceeded() {
    return Arrays.stream(succeededAt).anyMatch(instant -> instant != NO_SUCCESS);
  }

  /** A call that began at {@code first} has succeeded at {@code gateway}. */
  void succeeded(int first, int gateway, long now) {
    succeededAt[gateway] = now;
    // Otherwise a call that was in flight during a review would undo the return.
    if (current == first) {
      current = gateway;
    }
  }

  /**
   * An attempt has failed. The client stays if other calls succeed there, so that a partition
   * without a leader does not drag them from gateway to gateway. Returns whether it leaves.
   */
  boolean failed(int gateway, long attemptBegan, long now) {
    boolean leaves = succeededAt[gateway] < Math.min(attemptBegan, now - RECENT_MILLIS);
    if (leaves) {
      leave(gateway);
    }
    return leaves;
  }

  /** The shared stream has opened at this gateway. */
  void moveTo(int gateway) {
    current = gateway;
  }

  /** Moves on to the next gateway, unless the client has left this one already. */
  void leave(int gateway) {
    if (current == gateway) {
      current = after(gateway);
    }
  }

  /** Begins a review if one is due. Returns the gateways to check on new connections. */
  List<Integer> review(long now) {
    if (now < nextReview) {
      return List.of();
    }
    scheduleReview(now);
    reviews++;
    // A gateway may pass the review and yet fail calls, so each return to it costs some.
    if (returnedTo != NOWHERE) {
      int doubled = Math.min(2 * intervalsPerReturn, INTERVALS_PER_RETURN_MAX);
      intervalsPerReturn = returnedTo == current ? 1 : doubled;
      returnsFrom = reviews - 1 + intervalsPerReturn;
      returnedTo = NOWHERE;
    }
    if (reviews < returnsFrom) {
      return List.of();
    }
    if (addresses.size() == 1) {
      return reviews % REVIEWS_PER_REPLACEMENT == 0 ? List.of(0) : List.of();
    }
    return IntStream.range(0, current).boxed().toList();
  }

  /**
   * A review has found that this gateway serves. Returns whether calls are to use the new
   * connection. The earliest gateway in the order wins, in whichever order the checks end.
   */
  boolean returnTo(int gateway) {
    if (gateway >= current && addresses.size() > 1) {
      return false;
    }
    current = gateway;
    returnedTo = gateway;
    return true;
  }

  private void scheduleReview(long now) {
    nextReview = now + reviewInterval();
  }
}
