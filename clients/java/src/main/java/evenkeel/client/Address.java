package evenkeel.client;

import io.netty.util.NetUtil;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.UnknownHostException;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** Where a gateway listens. An IPv6 host has no brackets. */
record Address(String host, int port) {
  private static final Pattern TEXT =
      Pattern.compile("(?:\\[([\\p{XDigit}:.]+)]|([\\w.-]+))(?::(\\d{1,5}))?");

  static Address parse(String text, int defaultPort) {
    Matcher parts = TEXT.matcher(text.strip());
    int port =
        !parts.matches()
            ? 0
            : parts.group(3) == null ? defaultPort : Integer.parseInt(parts.group(3));
    if (port < 1 || port > 65_535) {
      throw new IllegalArgumentException(
          "'" + text + "' is not an address; write HOST:PORT, with an IPv6 address in brackets");
    }
    return new Address(parts.group(1) == null ? parts.group(2) : parts.group(1), port);
  }

  boolean isLoopback() {
    InetAddress literal = NetUtil.createInetAddressFromIpAddressString(host);
    return literal == null ? host.equalsIgnoreCase("localhost") : literal.isLoopbackAddress();
  }

  /**
   * Blocks. The order is random, so that clients spread over the addresses and none is stuck at a
   * dead one.
   */
  List<InetSocketAddress> resolve() throws UnknownHostException {
    List<InetSocketAddress> found = new ArrayList<>();
    for (InetAddress one : InetAddress.getAllByName(host)) {
      found.add(new InetSocketAddress(one, port));
    }
    Collections.shuffle(found);
    return found;
  }

  @Override
  public String toString() {
    return (host.contains(":") ? "[" + host + "]" : host) + ":" + port;
  }
}
