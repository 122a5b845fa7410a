package evenkeel.client;

import com.google.protobuf.MessageLite;
import evenkeel.client.Connections.Purpose;
import evenkeel.client.Connections.Route;
import evenkeel.v3.RecordsOuterClass.StreamedRequest;
import evenkeel.v3.RecordsOuterClass.StreamedRequests;
import evenkeel.v3.RecordsOuterClass.StreamedResponses;
import io.grpc.CallOptions;
import io.grpc.ClientCall;
import io.grpc.Metadata;
import io.grpc.Status;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.function.Consumer;

/** Does the I/O of one {@link Lane}: its ticks, and a gRPC call for each of its streams. */
final class SharedStream implements Lane.Effects {
  /** So many messages may wait among the loop's tasks. */
  private static final int MESSAGES_AHEAD = 64;

  final Lane lane;
  private final Loop loop;
  private final Credentials credentials;
  private final Connections connections;
  private final Rotation rotation;
  private final Purpose purpose;
  private final Map<RequestStream, StreamCall> calls = new HashMap<>();
  private boolean isTicking;

  SharedStream(
      Connections connections, Rotation rotation, int offset, Purpose purpose, long silenceMax) {
    this.loop = connections.loop;
    this.credentials = connections.credentials;
    this.connections = connections;
    this.rotation = rotation;
    this.purpose = purpose;
    lane = new Lane(this, rotation, offset, silenceMax);
  }

  void enqueue(Request request, long now) {
    startTicks();
    lane.enqueue(request, now);
  }

  /** Watches for silence on behalf of a single call, until that ends. */
  void watchFor(Attempt<?> attempt) {
    startTicks();
    lane.singleCallBegan();
    attempt.onEnd(lane::singleCallEnded);
    attempt.timed = lane::singleCallSucceeded;
  }

  @Override
  public Credentials.Identity identity() {
    return credentials.current;
  }

  @Override
  public void open(RequestStream stream, boolean onNewConnection) {
    startTicks();
    var route = new Route(rotation.addresses.get(stream.gateway), purpose);
    try {
      calls.put(stream, new StreamCall(stream, route, onNewConnection));
    } catch (RuntimeException e) {
      loop.execute(() -> ended(stream, Failure.broken(e.toString())));
    }
  }

  @Override
  public void wake(RequestStream stream) {
    withCall(stream, StreamCall::flushSoon);
  }

  @Override
  public void adopt(RequestStream stream) {
    withCall(stream, StreamCall::adopt);
  }

  @Override
  public void declareSilent(RequestStream stream) {
    withCall(stream, call -> connections.declareSilent(call.route, call.connection));
  }

  @Override
  public void close(RequestStream stream) {
    withCall(stream, StreamCall::close);
    calls.remove(stream);
  }

  /** A stream has no call if that could not be started. */
  private void withCall(RequestStream stream, Consumer<StreamCall> action) {
    StreamCall call = calls.get(stream);
    if (call != null) {
      action.accept(call);
    }
  }

  private void startTicks() {
    if (!isTicking) {
      isTicking = true;
      loop.schedule(Lane.TICK_MILLIS, this::tick);
    }
  }

  /**
   * Each tick schedules the next. So a stall of the loop counts as one tick, however long it is: a
   * garbage collection, or the classes that a first TLS handshake loads.
   */
  private void tick() {
    isTicking = !loop.isClosed() && lane.tick(Time.now());
    if (isTicking) {
      loop.schedule(Lane.TICK_MILLIS, this::tick);
    }
  }

  private void ended(RequestStream stream, Failure failure) {
    if (!loop.isClosed()) {
      finish(lane.ended(stream, failure, Time.now()));
    }
  }

  /** It follows the lane's step, because a caller's next one may use the lane again. */
  private static void finish(List<Request> requests) {
    requests.forEach(request -> request.onDone.run());
  }

  /** The gRPC call of one stream. */
  private final class StreamCall extends ClientCall.Listener<StreamedResponses> {
    final Route route;
    final Connection connection;
    private final RequestStream stream;
    private final ClientCall<MessageLite, StreamedResponses> call;

    /** Whether nothing else uses its connection. */
    private boolean awaitsAdoption;

    private boolean isFlushDue;
    private boolean isClosed;

    StreamCall(RequestStream stream, Route route, boolean onNewConnection) {
      this.stream = stream;
      this.route = route;
      awaitsAdoption = onNewConnection;
      connection = onNewConnection ? connections.dial(route) : connections.get(route);
      call =
          connection.start(
              Methods.STREAM, CallOptions.DEFAULT, stream.identity, /* pace= */ null, this);
      call.request(MESSAGES_AHEAD);
    }

    @Override
    public void onReady() {
      flush();
    }

    @Override
    public void onMessage(StreamedResponses message) {
      if (!isClosed && !loop.isClosed()) {
        call.request(1);
        finish(lane.received(stream, message, Time.now()));
      }
    }

    @Override
    public void onClose(Status status, Metadata trailers) {
      if (!isClosed) {
        if (!awaitsAdoption) {
          connection.failed(status.getCode());
        }
        ended(stream, Failure.of(status, trailers));
      }
    }

    void adopt() {
      if (awaitsAdoption) {
        awaitsAdoption = false;
        connections.use(route, connection);
      }
    }

    /** The gateway drops what it still has of a cancelled stream, so no withdrawal is lost. */
    void close() {
      isClosed = true;
      call.cancel("unused", null);
      if (awaitsAdoption) {
        connection.close();
      }
    }

    /** The tasks that are queued by then add their requests to the same message. */
    void flushSoon() {
      if (!isFlushDue) {
        isFlushDue = loop.execute(this::flush);
      }
    }

    /** gRPC would buffer any amount, and none of that would be certainly unsent. */
    private void flush() {
      isFlushDue = false;
      while (!isClosed && call.isReady()) {
        List<StreamedRequest> requests = lane.take(stream, Time.now());
        if (requests.isEmpty()) {
          return;
        }
        call.sendMessage(StreamedRequests.newBuilder().addAllRequests(requests).build());
      }
    }
  }
}
