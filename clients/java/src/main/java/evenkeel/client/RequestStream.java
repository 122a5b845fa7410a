package evenkeel.client;

import com.google.protobuf.CodedOutputStream;
import com.google.protobuf.MessageLite;
import evenkeel.v3.RecordsOuterClass.StreamedRequest;
import evenkeel.v3.RecordsOuterClass.StreamedRequests;
import evenkeel.v3.RecordsOuterClass.StreamedResponse;
import evenkeel.v3.RecordsOuterClass.StreamedResponses;
import io.grpc.CallOptions;
import io.grpc.ClientCall;
import io.grpc.Metadata;
import io.grpc.Status;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Deque;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;

/**
 * Carries the gets and writes of many callers, at a fraction of the cost of a call each. A request
 * on it is one attempt, which its {@link Call} repeats like any other. So whatever happens to the
 * stream, each caller recovers by itself.
 *
 * <p>An empty request has only a tag. The gateway answers it at once with an error, and withdraws
 * the request that is in flight under that tag. A check is an empty request that withdraws nothing.
 */
final class RequestStream extends ClientCall.Listener<StreamedResponses> {
  /**
   * Such a message has fewer operations than the 200,000 at which the gateway ends the stream,
   * since each takes at least 4 bytes.
   */
  private static final int MESSAGE_BYTES_MAX = 512 << 10;

  /** The tags of requests begin with 1. */
  private static final long CHECK_TAG = 0;

  /** A full stream would leave an empty request unread if it had no timeout. */
  private static final int EMPTY_REQUEST_TIMEOUT_MILLIS = 1_000;

  final Credentials.Identity identity;
  private final Loop loop;
  private final Connection connection;
  private final SharedStream owner;
  private final ClientCall<MessageLite, StreamedResponses> call;
  private final StreamTimer timer;
  private final long began = Time.now();

  /** The tags of the empty requests with which the next message begins. */
  private final Deque<Long> emptyRequests = new ArrayDeque<>();

  /** By tag, oldest first. A request leaves as soon as its attempt ends. */
  private final Map<Long, Request<?>> unsent = new LinkedHashMap<>();

  /** By tag. A request leaves as soon as its attempt ends. */
  private final Map<Long, Request<?>> sent = new HashMap<>();

  private long lastTag;
  private boolean hadResult;
  private boolean isRetired;
  private boolean isOver;
  private boolean isFlushDue;

  RequestStream(
      Loop loop, Connection connection, SharedStream owner, Credentials.Identity identity) {
    this.loop = loop;
    this.connection = connection;
    this.owner = owner;
    this.identity = identity;
    call = connection.start(Methods.STREAM, CallOptions.DEFAULT, identity, /* pace= */ null, this);
    call.request(1);
    timer = new StreamTimer(Time.now());
    sendEmptyRequest(CHECK_TAG);
    loop.schedule(StreamTimer.TICK_MILLIS, this::tick);
  }

  boolean isOld(long now) {
    return timer.isOld(now);
  }

  void endSilence() {
    timer.endSilence();
  }

  void add(Request<?> request) {
    long tag = ++lastTag;
    unsent.put(tag, request);
    request.attempt().abort = () -> abandon(tag);
    flushSoon();
  }

  /** It takes no more requests, finishes those that it has, and then closes. */
  void retire() {
    isRetired = true;
    owner.retired(this);
  }

  @Override
  public void onReady() {
    flush();
  }

  @Override
  public void onMessage(StreamedResponses message) {
    if (isOver) {
      return;
    }
    connection.heard();
    for (StreamedResponse response : message.getResponsesList()) {
      // The responses to empty requests and to abandoned attempts find nothing.
      Request<?> request = sent.remove(response.getTag());
      if (request != null) {
        deliver(request, response);
      }
    }
    if (!timer.isOpen()) {
      timer.opened(Time.now());
      owner.opened(this);
      flushSoon();
    }
    call.request(1);
  }

  @Override
  public void onClose(Status status, Metadata trailers) {
    if (!isOver) {
      connection.failed(status.getCode());
      // Whatever ended the stream says nothing about a request on it.
      fail(Failure.broken(Failure.of(status, trailers).message()));
    }
  }

  private void deliver(Request<?> request, StreamedResponse response) {
    timer.requestEnded(Time.now());
    // A gateway that is cut off from the cluster still sends errors that ask for a retry.
    if (!response.getError().hasRetryAfterMs()) {
      hadResult = true;
      owner.hadResult();
    }
    switch (response.getResultCase()) {
      case FOUND, WRITTEN -> request.succeed(response);
      case TOO_LARGE -> request.sendAsCall(connection);
      default -> connection.fail(request.attempt(), Failure.of(response.getError()));
    }
  }

  /** Withdraws the request, lest the gateway apply it after the caller's next write. */
  private void abandon(long tag) {
    timer.requestEnded(Time.now());
    unsent.remove(tag);
    if (sent.remove(tag) != null) {
      sendEmptyRequest(tag);
    }
  }

  private void sendEmptyRequest(long tag) {
    emptyRequests.add(tag);
    flushSoon();
  }

  /** The tasks that are queued by then add their requests to the same message. */
  private void flushSoon() {
    if (!isFlushDue) {
      isFlushDue = loop.execute(this::flush);
    }
  }

  private void flush() {
    isFlushDue = false;
    while (!isOver && call.isReady()) {
      StreamedRequests message = nextMessage();
      if (message.getRequestsCount() == 0) {
        return;
      }
      call.sendMessage(message);
    }
  }

  private StreamedRequests nextMessage() {
    var message = new Message();
    while (!emptyRequests.isEmpty()) {
      if (!message.tryAdd(emptyRequest(emptyRequests.element()))) {
        return message.build();
      }
      emptyRequests.remove();
    }
    // Requests wait until the stream is open, so that its refusal leaves no write in doubt.
    while (timer.isOpen() && !unsent.isEmpty()) {
      Map.Entry<Long, Request<?>> oldest = unsent.entrySet().iterator().next();
      Long tag = oldest.getKey();
      Request<?> request = oldest.getValue();
      if (request.isTooLateToSend(Time.now())) {
        timeOut(request);
      } else if (message.tryAdd(request.encode(tag))) {
        unsent.remove(tag);
        sent.put(tag, request);
        request.attempt().markSent();
        timer.sent(Time.now());
      } else {
        break;
      }
    }
    return message.build();
  }

  private static StreamedRequest emptyRequest(long tag) {
    return StreamedRequest.newBuilder()
        .setTag(tag)
        .setTimeoutMs(EMPTY_REQUEST_TIMEOUT_MILLIS)
        .build();
  }

  private void tick() {
    if (isOver) {
      return;
    }
    loop.schedule(StreamTimer.TICK_MILLIS, this::tick);
    long now = Time.now();
    switch (timer.tick(now)) {
      case RETIRE -> retire();
      case FAIL -> {
        fail(Failure.SILENCE);
        call.cancel("not opened", null);
        return;
      }
      case NOTHING -> {}
    }
    timeOutLateRequests(now);
    if (sent.isEmpty() && unsent.isEmpty() && (isRetired || timer.isIdle(now))) {
      close();
    }
  }

  private void timeOutLateRequests(long now) {
    List<Request<?>> late = new ArrayList<>();
    for (Request<?> request : unsent.values()) {
      if (request.isTooLateToSend(now)) {
        late.add(request);
      }
    }
    for (Request<?> request : sent.values()) {
      if (now >= request.attempt().deadline) {
        late.add(request);
      }
    }
    late.forEach(this::timeOut);
  }

  private void timeOut(Request<?> request) {
    request.attempt().abort.run();
    connection.fail(request.attempt(), Failure.SILENCE);
  }

  /** The gateway drops what it still has of a cancelled stream, so no withdrawal is lost. */
  private void close() {
    isOver = true;
    retire();
    call.cancel("unused", null);
  }

  /** Attempts that were sent are in doubt, and the others become single calls. */
  private void fail(Failure failure) {
    isOver = true;
    retire();
    if (!hadResult) {
      owner.failed(began);
    }
    List<Request<?>> inDoubt = List.copyOf(sent.values());
    List<Request<?>> waiting = List.copyOf(unsent.values());
    sent.clear();
    unsent.clear();
    inDoubt.forEach(request -> request.attempt().fail(failure));
    waiting.forEach(request -> request.sendAsCall(connection));
  }

  /** A message that is being filled. */
  private static final class Message {
    private final StreamedRequests.Builder requests = StreamedRequests.newBuilder();
    private int bytes;

    /** Returns false if the request does not fit. */
    boolean tryAdd(StreamedRequest request) {
      int size =
          CodedOutputStream.computeMessageSize(StreamedRequests.REQUESTS_FIELD_NUMBER, request);
      if (bytes + size > MESSAGE_BYTES_MAX) {
        return false;
      }
      bytes += size;
      requests.addRequests(request);
      return true;
    }

    StreamedRequests build() {
      return requests.build();
    }
  }
}
