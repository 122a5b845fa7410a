package evenkeel.client;

import com.google.protobuf.MessageLite;
import evenkeel.v1.RecordsOuterClass;
import evenkeel.v1.RecordsOuterClass.BatchResponse;
import evenkeel.v1.RecordsOuterClass.StreamedResult;
import evenkeel.v1.RecordsOuterClass.StreamedResults;
import evenkeel.v1.RecordsOuterClass.StreamedWrite;
import evenkeel.v1.RecordsOuterClass.StreamedWrites;
import evenkeel.v3.RecordsOuterClass.BatchOperation;
import evenkeel.v3.RecordsOuterClass.OperationResult;
import evenkeel.v3.RecordsOuterClass.WriteRequest;
import evenkeel.v3.RecordsOuterClass.WriteResponse;
import io.grpc.CallOptions;
import io.grpc.ClientCall;
import io.grpc.Metadata;
import io.grpc.Status;
import java.util.ArrayDeque;
import java.util.Deque;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.jspecify.annotations.Nullable;

/**
 * Carries the puts and deletes of many callers, at a fraction of the cost of a call each. A write
 * on it is one attempt, which its {@link Call} repeats like any other. So whatever happens to the
 * stream, each caller recovers by itself.
 */
final class WriteStream extends ClientCall.Listener<StreamedResults> {
  private record Write(long tag, WriteRequest request, Attempt<WriteResponse> attempt) {}

  /** Others on the stream would have to wait for a larger write. */
  static final int WRITE_BYTES_MAX = 64 << 10;

  private static final int MESSAGE_BYTES_MAX = 256 << 10;
  private static final int IN_FLIGHT_BYTES_MAX = 4 << 20;
  private static final long TICK_MILLIS = 100;
  private static final long IDLE_MILLIS = 1_000;

  /**
   * After a stream has failed, writes are calls for this long. A proxy may not pass streams at all.
   */
  private static final long PENALTY_MILLIS = 5_000;

  private final Loop loop;
  private final Connection connection;
  private final Credentials.Identity identity;
  private final ClientCall<MessageLite, StreamedResults> call;
  private final Map<Long, Write> inFlight = new HashMap<>();
  private final Deque<Write> unsent = new ArrayDeque<>();
  private long lastTag;
  private int bytes;
  private long lastResponse = Time.now();
  private long penaltyEnd;
  private boolean isAccepted;
  private boolean isOver;
  private boolean isFlushDue;

  WriteStream(Loop loop, Connection connection, Credentials.Identity identity) {
    this.loop = loop;
    this.connection = connection;
    this.identity = identity;
    call = connection.start(Methods.WRITE_STREAM, CallOptions.DEFAULT, identity, this);
    call.request(1);
    loop.schedule(TICK_MILLIS, this::tick);
  }

  /** Streams speak {@code evenkeel.v1}, which has no TTLs or fences. */
  static boolean canCarry(WriteRequest request) {
    return !request.hasFence()
        && request.getSerializedSize() <= WRITE_BYTES_MAX
        && request.getOperationsList().stream()
            .allMatch(one -> one.hasDelete() || (one.hasPut() && !one.getPut().hasTtlMs()));
  }

  boolean needsSuccessor(Connection current, Credentials.Identity wanted) {
    return isOver
        ? Time.now() >= penaltyEnd
        : !connection.equals(current) || !identity.equals(wanted);
  }

  /** Returns false if the write should be a call. */
  boolean offer(WriteRequest request, Attempt<WriteResponse> attempt) {
    if (isOver || bytes + request.getSerializedSize() > IN_FLIGHT_BYTES_MAX) {
      return false;
    }
    var write = new Write(++lastTag, request, attempt);
    inFlight.put(write.tag, write);
    bytes += request.getSerializedSize();
    unsent.add(write);
    // The tasks that are queued by then add their writes to the same message.
    if (!isFlushDue) {
      isFlushDue = loop.execute(this::onReady);
    }
    return true;
  }

  @Override
  public void onReady() {
    isFlushDue = false;
    while (!isOver && !unsent.isEmpty() && call.isReady()) {
      var message = StreamedWrites.newBuilder();
      for (int size = 0; size < MESSAGE_BYTES_MAX && !unsent.isEmpty(); ) {
        Write write = unsent.remove();
        if (write.attempt.isOver()) {
          remove(write.tag);
        } else {
          write.attempt.markSent();
          message.addWrites(encode(write));
          size += write.request.getSerializedSize();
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
  public void onMessage(StreamedResults results) {
    connection.heard();
    lastResponse = Time.now();
    for (StreamedResult result : results.getResultsList()) {
      Write write = remove(result.getTag());
      if (write != null && result.hasWritten()) {
        write.attempt.succeed(decode(result.getWritten()));
      } else if (write != null) {
        Failure failure = Failure.of(result.getError());
        connection.failed(failure.code());
        write.attempt.fail(failure);
      }
    }
    call.request(1);
  }

  @Override
  public void onClose(Status status, Metadata trailers) {
    Failure failure = Failure.of(status, trailers, Methods.WRITE_STREAM);
    if (!isAccepted && failure.didNothing()) {
      inFlight.values().forEach(write -> write.attempt.sentAt = Time.NEVER);
    }
    // Whatever ended the stream says nothing about a write on it.
    fail(Failure.broken(failure.message()));
  }

  private void tick() {
    long now = Time.now();
    List<Write> late =
        inFlight.values().stream().filter(write -> write.attempt.deadline <= now).toList();
    boolean isQuiet = now - lastResponse >= IDLE_MILLIS;
    if (isOver) {
      return;
    } else if (isQuiet && inFlight.isEmpty()) {
      isOver = true;
      call.cancel("idle", null);
    } else if (isQuiet && !late.isEmpty()) {
      connection.missedSince(late.get(0).attempt.began);
      call.cancel("silent", null);
      late.forEach(write -> write.attempt.fail(Failure.SILENCE));
      fail(Failure.SILENCE);
    } else {
      for (Write write : late) {
        remove(write.tag);
        write.attempt.fail(Failure.SILENCE);
      }
      loop.schedule(TICK_MILLIS, this::tick);
    }
  }

  private void fail(Failure failure) {
    if (isOver) {
      return;
    }
    isOver = true;
    penaltyEnd = Time.now() + PENALTY_MILLIS;
    List<Write> left = List.copyOf(inFlight.values());
    inFlight.clear();
    unsent.clear();
    for (Write write : left) {
      if (write.attempt.isSent() || write.attempt.isOver()) {
        write.attempt.fail(failure);
      } else {
        connection.send(Methods.WRITE_V2, write.request, write.attempt);
      }
    }
  }

  private @Nullable Write remove(long tag) {
    Write write = inFlight.remove(tag);
    bytes -= write == null ? 0 : write.request.getSerializedSize();
    return write;
  }

  private static StreamedWrite encode(Write write) {
    // The gateway's refusal should arrive before the attempt is given up, which would leave it in
    // doubt.
    int timeout = (int) Math.min(write.attempt.left() * 9 / 10 + 1, Integer.MAX_VALUE);
    var message =
        StreamedWrite.newBuilder().setTag(write.tag).setRequestId(write.request.getRequestId());
    for (BatchOperation one : write.request.getOperationsList()) {
      var operation = RecordsOuterClass.BatchOperation.newBuilder();
      if (one.hasPut()) {
        var put =
            RecordsOuterClass.BatchPut.newBuilder()
                .setKey(one.getPut().getKey())
                .setValue(one.getPut().getValue());
        operation.setPut(
            one.getPut().hasPrecondition()
                ? put.setPrecondition(one.getPut().getPrecondition())
                : put);
      } else {
        operation.setDelete(one.getDelete());
      }
      message.addOperations(operation);
    }
    return message.setTimeoutMs(timeout).build();
  }

  private static WriteResponse decode(BatchResponse written) {
    var response =
        WriteResponse.newBuilder()
            .setPartitionId(written.getPartitionId())
            .setPosition(written.getPosition());
    for (var result : written.getResultsList()) {
      response.addResults(
          OperationResult.newBuilder()
              .setVersion(result.getVersion())
              .setExisted(result.getExisted()));
    }
    return (written.hasRevision() ? response.setRevision(written.getRevision()) : response).build();
  }
}
