package evenkeel.client;

import java.util.ArrayList;
import java.util.Collections;
import java.util.List;

/** Addresses that are tried in turn. One stays preferred until it fails. */
final class Rotation {
  final List<Address> addresses;
  int preferred;

  /** When a call last succeeded. */
  long respondedAt = -1;

  /** Each client has its own order, so that those of a failed gateway spread over the others. */
  Rotation(List<Address> addresses) {
    this.addresses = new ArrayList<>(addresses);
    Collections.shuffle(this.addresses);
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
