package evenkeel.client;

import com.google.protobuf.MessageLite;
import evenkeel.v1.RecordsOuterClass.GetRequest;
import evenkeel.v3.RecordsOuterClass.StreamedRequest;
import evenkeel.v3.RecordsOuterClass.StreamedRequests;
import evenkeel.v3.RecordsOuterClass.StreamedResponse;
import evenkeel.v3.RecordsOuterClass.StreamedResponses;
import evenkeel.v3.RecordsOuterClass.WriteRequest;
import io.grpc.CallOptions;
import io.grpc.ClientCall;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.Map;
import java.util.function.Predicate;

/**
 * Carries the gets and writes of many callers, at a fraction of the cost of a call each. A request
 * on it is one attempt, which its {@link Call} repeats like any other. So whatever happens to the
 * stream, each caller recovers by itself.
 */
final class RequestStream extends ClientCall.Listener<StreamedResponses> {
  /** The method and the message are those of the single call that the request replaces. */
  private record Request<T>(
      long tag, MethodDescriptor<MessageLite, T> method, MessageLite message, Attempt<T> attempt) {
    StreamedRequest.Builder encode() {
      // The gateway's refusal should arrive before the attempt is given up, which would leave it in
      // doubt. A timeout of 0 would mean none.
      int timeout = (int) Math.min(Math.max(attempt.left() * 9 / 10, 1), Integer.MAX_VALUE);
      var encoded = StreamedRequest.newBuilder().setTag(tag).setTimeoutMs(timeout);
      if (message instanceof WriteRequest write) {
        encoded.addAllOperations(write.getOperationsList()).setRequestId(write.getRequestId());
        return write.hasFence() ? encoded.setFence(write.getFence()) : encoded;
      }
      return encoded.setGet((GetRequest) message);
    }

    @SuppressWarnings("unchecked") // The stream responds with the messages of the single calls.
    void succeed(StreamedResponse response) {
      attempt.succeed((T) (response.hasFound() ? response.getFound() : response.getWritten()));
    }

    void sendAsCall(Connection connection) {
      if (!attempt.isOver()) {
        connection.send(method, message, attempt);
      }
    }
  }

  /** Others on the stream would have to wait for a larger request. */
  static final int REQUEST_BYTES_MAX = 64 << 10;

  /**
   * The last request may take a message beyond this. Even so it has fewer operations than the
   * 200,000 at which the gateway ends the stream, since each takes at least 4 bytes.
   */
  private static final int MESSAGE_BYTES_MAX = 512 << 10;

  private static final long TICK_MILLIS = 100;
  private static final long IDLE_MILLIS = 1_000;

  /**
   * After a stream has failed, requests are calls for this long. A proxy may pass no streams, and
   * gateways before release 0.7.0 refuse this one.
   */
  private static final long PENALTY_MILLIS = 5_000;

  private final Loop loop;
  private final Connection connection;
  private final Credentials.Identity identity;
  private final ClientCall<MessageLite, StreamedResponses> call;

  /** By tag, oldest first. A request leaves as soon as its attempt is abandoned. */
  private final Map<Long, Request<?>> unsent = new LinkedHashMap<>();

  /** By tag. An abandoned request stays until its deadline, which may show a silent stream. */
  private final Map<Long, Request<?>> sent = new HashMap<>();

  private long lastTag;
  private long lastResponse = Time.now();
  private long penaltyEnd;
  private boolean isAccepted;
  private boolean isOver;
  private boolean isFlushDue;

  RequestStream(Loop loop, Connection connection, Credentials.Identity identity) {
    this.loop = loop;
    this.connection = connection;
    this.identity = identity;
    call = connection.start(Methods.STREAM, CallOptions.DEFAULT, identity, "", this);
    call.request(1);
    loop.schedule(TICK_MILLIS, this::tick);
  }

  /** A stream that is replaced for its credentials finishes its requests, and ends as idle. */
  boolean needsSuccessor(Credentials.Identity wanted) {
    return isOver ? Time.now() >= penaltyEnd : !identity.equals(wanted);
  }

  /** Returns false if the request must be a call. */
  <T> boolean offer(
      MethodDescriptor<MessageLite, T> method, MessageLite message, Attempt<T> attempt) {
    if (isOver || message.getSerializedSize() > REQUEST_BYTES_MAX) {
      return false;
    }
    long tag = ++lastTag;
    unsent.put(tag, new Request<>(tag, method, message, attempt));
    attempt.abort = () -> unsent.remove(tag);
    // The tasks that are queued by then add their requests to the same message.
    isFlushDue = isFlushDue || loop.execute(this::onReady);
    return true;
  }

  @Override
  public void onReady() {
    isFlushDue = false;
    while (!unsent.isEmpty() && call.isReady()) {
      var message = StreamedRequests.newBuilder();
      for (int size = 0; size < MESSAGE_BYTES_MAX && !unsent.isEmpty(); ) {
        Request<?> request = unsent.values().iterator().next();
        unsent.remove(request.tag);
        if (isTooLate(request)) {
          connection.fail(request.attempt, Failure.SILENCE);
        } else {
          sent.put(request.tag, request);
          request.attempt.markSent();
          message.addRequests(request.encode());
          size += request.message.getSerializedSize();
        }
      }
      call.sendMessage(message.build());
    }
  }

  @Override
  public void onHeaders(Metadata headers) {
    isAccepted = true;
  }

  @Override
  public void onMessage(StreamedResponses message) {
    connection.heard();
    lastResponse = Time.now();
    for (StreamedResponse response : message.getResponsesList()) {
      Request<?> request = sent.remove(response.getTag());
      if (request != null) {
        switch (response.getResultCase()) {
          case FOUND, WRITTEN -> request.succeed(response);
          case TOO_LARGE -> request.sendAsCall(connection);
          default -> connection.fail(request.attempt, Failure.of(response.getError()));
        }
      }
    }
    call.request(1);
  }

  @Override
  public void onClose(Status status, Metadata trailers) {
    connection.failed(status.getCode());
    Failure failure = Failure.of(status, trailers, Methods.STREAM);
    if (!isAccepted && failure.didNothing()) {
      sent.values().forEach(request -> request.attempt.sentAt = Time.NEVER);
    }
    // Whatever ended the stream says nothing about a request on it.
    fail(Failure.broken(failure.message()));
  }

  private void tick() {
    long now = Time.now();
    boolean isQuiet = now - lastResponse >= IDLE_MILLIS;
    timeOut(unsent, RequestStream::isTooLate);
    boolean hasTimedOut = timeOut(sent, request -> request.attempt.deadline <= now);
    if (isQuiet && hasTimedOut) {
      call.cancel("silent", null);
      fail(Failure.SILENCE);
    } else if (isQuiet && sent.isEmpty() && unsent.isEmpty()) {
      isOver = true;
      call.cancel("idle", null);
    } else if (!isOver) {
      loop.schedule(TICK_MILLIS, this::tick);
    }
  }

  private static boolean isTooLate(Request<?> request) {
    return Time.now() >= Time.tooLate(request.attempt.began, request.attempt.deadline);
  }

  /** Returns whether any request was late. */
  private boolean timeOut(Map<Long, Request<?>> requests, Predicate<Request<?>> isLate) {
    var late = requests.values().stream().filter(isLate).toList();
    late.forEach(request -> requests.remove(request.tag));
    late.forEach(request -> connection.fail(request.attempt, Failure.SILENCE));
    return !late.isEmpty();
  }

  private void fail(Failure failure) {
    if (isOver) {
      return;
    }
    isOver = true;
    penaltyEnd = Time.now() + PENALTY_MILLIS;
    sent.putAll(unsent);
    unsent.clear();
    for (Request<?> request : sent.values()) {
      if (request.attempt.isSent()) {
        request.attempt.fail(failure);
      } else {
        request.sendAsCall(connection);
      }
    }
    sent.clear();
  }
}
