package evenkeel.client;

import java.util.ArrayList;
import java.util.Collections;
import java.util.List;

/** Addresses that are tried in turn. One stays preferred until it fails. */
final class Rotation {
  private static final long OVERLOADED_MILLIS = 10_000;

  final List<Address> addresses;
  int preferred;

  /** When a call last succeeded. */
  long respondedAt = -1;

  private long overloadedUntil = Long.MIN_VALUE;

  /** Each client has its own order, so that those of a failed gateway spread over the others. */
  Rotation(List<Address> addresses) {
    this.addresses = new ArrayList<>(addresses);
    Collections.shuffle(this.addresses);
  }

  void noteShed() {
    overloadedUntil = Time.now() + OVERLOADED_MILLIS;
  }

  /** Whether a request was shed lately. */
  boolean isOverloaded() {
    return Time.now() < overloadedUntil;
  }

  /** Stops preferring an address, and returns the next one. */
  int failed(int index) {
    int next = (index + 1) % addresses.size();
    if (preferred == index) {
      preferred = next;
    }
    return next;
  }
}
