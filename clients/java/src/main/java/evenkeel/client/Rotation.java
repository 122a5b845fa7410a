package evenkeel.client;

import java.util.List;
import java.util.concurrent.ThreadLocalRandom;

/** Addresses that are tried in turn. One stays preferred until it fails. */
final class Rotation {
  final List<Address> addresses;
  int preferred;

  Rotation(List<Address> addresses) {
    this.addresses = addresses;
    preferred = ThreadLocalRandom.current().nextInt(addresses.size());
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
