package evenkeel.client;

import org.jspecify.annotations.Nullable;

/**
 * Decides how each get and write of a connection travels: on which of its successive {@link
 * RequestStream}s, or as a single call.
 */
final class SharedStream {
  /** Occasional callers keep no stream open. It takes this many requests in flight. */
  private static final int REQUESTS_TO_OPEN = 8;

  /** With this many in flight, requests wait for a stream that opens, since calls cost too much. */
  private static final int REQUESTS_TO_WAIT = 32;

  /**
   * If a stream fails before it has had a result, the next begins no sooner than this long after it
   * began. A proxy may pass no streams.
   */
  private static final long PAUSE_MILLIS = 5_000;

  private final Loop loop;
  private final Connection connection;

  /** The open stream that takes requests. A retired one finishes by itself, and is not kept. */
  private @Nullable RequestStream current;

  /** The stream that becomes current with its first response. */
  private @Nullable RequestStream opening;

  private long pauseEnd;

  SharedStream(Loop loop, Connection connection) {
    this.loop = loop;
    this.connection = connection;
  }

  /** {@code inFlight} counts the client's gets and writes, including this one. */
  void send(Request<?> request, int inFlight) {
    if (!request.fitsOnStream()) {
      request.sendAsCall(connection);
      return;
    }
    Credentials.Identity identity = request.attempt().identity;
    retireUnlessFor(identity, current);
    retireUnlessFor(identity, opening);
    openIfNeeded(identity, inFlight);
    if (current != null) {
      current.add(request);
    } else if (opening != null && inFlight >= REQUESTS_TO_WAIT) {
      opening.add(request);
    } else {
      request.sendAsCall(connection);
    }
  }

  /** A stream has had its first response. */
  void opened(RequestStream stream) {
    if (stream.equals(opening)) {
      if (current != null) {
        current.retire();
      }
      current = stream;
      opening = null;
    }
  }

  /**
   * A result of a retired stream counts too. Otherwise no new stream would last where every request
   * is slow.
   */
  void hadResult() {
    if (current != null) {
      current.endSilence();
    }
  }

  /** A stream takes no more requests. */
  void retired(RequestStream stream) {
    if (stream.equals(current)) {
      current = null;
    }
    if (stream.equals(opening)) {
      opening = null;
    }
  }

  void failed(long streamBegan) {
    pauseEnd = Math.max(pauseEnd, streamBegan + PAUSE_MILLIS);
  }

  private static void retireUnlessFor(
      Credentials.Identity identity, @Nullable RequestStream stream) {
    if (stream != null && !stream.identity.equals(identity)) {
      stream.retire();
    }
  }

  private void openIfNeeded(Credentials.Identity identity, int inFlight) {
    long now = Time.now();
    boolean needsStream = current == null || current.isOld(now);
    if (!needsStream || opening != null) {
      return;
    }
    if (inFlight >= REQUESTS_TO_OPEN && now >= pauseEnd) {
      opening = new RequestStream(loop, connection, this, identity);
    } else if (current != null) {
      current.retire();
    }
  }
}
