package evenkeel.client;

import evenkeel.v3.RecordsOuterClass.StreamedRequest;
import evenkeel.v3.RecordsOuterClass.StreamedResponse;
import evenkeel.v3.RecordsOuterClass.StreamedResponses;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Deque;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.SequencedMap;

/**
 * The state of one stream of a {@link Lane}. It does no I/O and reads no clock.
 *
 * <p>An empty request has only a tag. The gateway answers it at once with an error, and withdraws
 * the request that is in flight under that tag. A check is an empty request that withdraws nothing.
 */
final class RequestStream {
  /** The tags of requests begin with 1. */
  static final long CHECK_TAG = 0;

  /** About what a tag, a timeout and the framing add to a message. */
  static final int ENVELOPE_BYTES = 16;

  /** A message takes no further request once it has this size. */
  private static final int MESSAGE_BYTES_MAX = 64 << 10;

  private static final int EMPTY_REQUEST_TIMEOUT_MILLIS = 1_000;

  /** The window of a gateway that names none. */
  private static final int WINDOW_DEFAULT = 2_048;

  /** So many gets may leave before their stream is open, and has named its window. */
  private static final int EARLY_GETS_MAX = 16;

  /** The index of its gateway in the client's order. */
  final int gateway;

  final Credentials.Identity identity;

  /** Whether it has had a message, so that requests and responses both get through. */
  boolean isOpen;

  /** The home of its lane when it opened. */
  int home;

  long replaceAt;

  /**
   * For how long it has owed a message. It grows by ticks, so a stall of the JVM does not count.
   */
  long silence;

  /** Its silence when another stream had a message although this one was silent. */
  long overtakenAt = Time.NEVER;

  /** The requests that were sent and whose callers still wait, by tag, oldest first. */
  private final SequencedMap<Long, Request> waiting = new LinkedHashMap<>();

  /** The tags of the empty requests with which the next message begins. */
  private final Deque<Long> emptyRequests = new ArrayDeque<>();

  /** The gets that it has sent before it was open, in the order of their tags. */
  private List<Request> earlyGets = List.of();

  private long lastTag;
  private int window;

  /** How long the last request took. */
  private long latency;

  /** When it had its last message. */
  private long heardAt;

  /** What its clock showed then. */
  private long heardFor;

  /** When it first sent something since its last message. */
  private long askedAt = Time.NEVER;

  /** Whether no request was waiting at {@link #askedAt}. */
  private boolean wasIdle;

  RequestStream(int gateway, Credentials.Identity identity, long now) {
    this.gateway = gateway;
    this.identity = identity;
    ask(CHECK_TAG, now);
  }

  boolean hasRequests() {
    return !waiting.isEmpty();
  }

  boolean isOvertaken() {
    return overtakenAt != Time.NEVER;
  }

  /** Whether a gateway that lives would send a message soon. */
  boolean owes() {
    return askedAt != Time.NEVER || hasRequests();
  }

  /** Whether its next message shows the round trip, as the time since {@link #askedAt()}. */
  boolean measuresRoundTrip() {
    return askedAt != Time.NEVER && wasIdle;
  }

  long askedAt() {
    return askedAt;
  }

  /** Puts an empty request into the next message. */
  void ask(long tag, long now) {
    noteAsked(now);
    emptyRequests.add(tag);
  }

  /** Returns false if the request is not waiting here. */
  boolean withdraw(Request request, long now) {
    if (!waiting.containsKey(request.tag)) {
      return false;
    }
    ask(request.tag, now);
    waiting.remove(request.tag);
    return true;
  }

  /**
   * Returns the requests of the next message, which count as sent from now on. Withdrawals come
   * first, so that none is overtaken by its caller's next write.
   */
  List<StreamedRequest> take(RequestQueue queue, boolean takesNewRequests, long now) {
    List<StreamedRequest> message = new ArrayList<>();
    int bytes = 0;
    for (; !emptyRequests.isEmpty() && bytes < MESSAGE_BYTES_MAX; bytes += ENVELOPE_BYTES) {
      var empty = StreamedRequest.newBuilder().setTag(emptyRequests.remove());
      message.add(empty.setTimeoutMs(EMPTY_REQUEST_TIMEOUT_MILLIS).build());
    }
    if (!takesNewRequests) {
      return message;
    }
    while (!queue.isEmpty() && waiting.size() < window && bytes < MESSAGE_BYTES_MAX) {
      Request request = queue.removeFirst();
      boolean isBacklog =
          queue.size() >= window - waiting.size() || queue.bytes() > MESSAGE_BYTES_MAX;
      // The caller of a request that is skipped waits for its deadline.
      boolean isSkipped = now >= request.deadline || (isBacklog && request.isTooLate(now, latency));
      if (!isSkipped) {
        message.add(send(request, /* isAlone= */ queue.isEmpty() && !hasRequests(), now));
        bytes += request.bytes;
      }
    }
    return message;
  }

  /**
   * Adds the gets at the front of the queue, to save them the round trip in which the stream opens.
   * They stay in the queue, so nothing changes for them if it is refused, or if another stream
   * opens first.
   */
  void addEarlyGets(RequestQueue queue, List<StreamedRequest> message, long now) {
    if (isOpen || !earlyGets.isEmpty()) {
      return;
    }
    earlyGets = queue.stream().takeWhile(request -> request.isGet).limit(EARLY_GETS_MAX).toList();
    for (Request get : earlyGets) {
      message.add(get.encode(++lastTag, /* isAlone= */ queue.size() == 1, now));
    }
  }

  /** Makes the early gets that are still in the queue wait on this stream. */
  void claimEarlyGets(RequestQueue queue) {
    long tag = CHECK_TAG;
    for (Request get : earlyGets) {
      tag++;
      if (queue.remove(get)) {
        get.stream = this;
        get.tag = tag;
        get.sentAt = askedAt;
        get.sentAtByStream = 0;
        waiting.put(tag, get);
      }
    }
    earlyGets = List.of();
  }

  /** Returns the requests that the message has answered. */
  List<Request> receive(StreamedResponses message, long now) {
    isOpen = true;
    heardFor = clock(now);
    heardAt = now;
    askedAt = Time.NEVER;
    silence = 0;
    overtakenAt = Time.NEVER;
    window = message.getWindow() > 0 ? message.getWindow() : WINDOW_DEFAULT;
    List<Request> answered = new ArrayList<>(message.getResponsesCount());
    for (StreamedResponse response : message.getResponsesList()) {
      // The responses to empty requests and to abandoned ones find nothing.
      Request request = waiting.remove(response.getTag());
      if (request != null) {
        latency = heardFor - request.sentAtByStream;
        request.response = response;
        answered.add(request);
      }
    }
    return answered;
  }

  /** Puts its requests before all others, in the order in which they were sent. */
  void giveBack(RequestQueue queue, boolean mayBeApplied) {
    for (Request request : waiting.sequencedValues().reversed()) {
      request.takeBack(mayBeApplied);
      queue.addFirst(request);
    }
    waiting.clear();
  }

  private StreamedRequest send(Request request, boolean isAlone, long now) {
    noteAsked(now);
    request.stream = this;
    request.tag = ++lastTag;
    request.sentAt = now;
    request.sentAtByStream = clock(now);
    waiting.put(request.tag, request);
    return request.encode(request.tag, isAlone, now);
  }

  private void noteAsked(long now) {
    if (askedAt == Time.NEVER) {
      wasIdle = !hasRequests();
      askedAt = now;
    }
  }

  /**
   * Stands still while the stream is silent. An outage, or a stall of this process, says nothing
   * about how long the next request will take.
   */
  private long clock(long now) {
    return heardFor + Math.clamp(now - heardAt, 0, Lane.SILENCE_MILLIS_MIN);
  }
}
