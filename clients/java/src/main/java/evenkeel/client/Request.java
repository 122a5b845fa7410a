package evenkeel.client;

import com.google.protobuf.MessageLite;
import evenkeel.v1.RecordsOuterClass.Consistency;
import evenkeel.v1.RecordsOuterClass.GetRequest;
import evenkeel.v3.RecordsOuterClass.StreamedRequest;
import evenkeel.v3.RecordsOuterClass.StreamedResponse;
import evenkeel.v3.RecordsOuterClass.WriteRequest;
import java.util.function.Supplier;
import org.jspecify.annotations.Nullable;

/** One attempt at a get or a write. It is in the queue of its lane, or waits on one stream. */
final class Request {
  /** In a backlog, a request needs this long left, plus three times what the last one took. */
  private static final long TIME_LEFT_MILLIS_MIN = 250;

  private static final long TIMEOUT_MILLIS_MAX = 3_600_000;

  /** About what it adds to a message. */
  final int bytes;

  final boolean isGet;
  final boolean isStale;
  final long deadline;

  /** Runs after its lane has set {@link #response} or {@link #failure}. */
  Runnable onDone = () -> {};

  /** The stream that has it, or that has responded. */
  @Nullable RequestStream stream;

  long tag;

  /** When {@link #stream} took it. */
  long sentAt = Time.NEVER;

  /** The same by its stream's clock. */
  long sentAtByStream;

  /** When it was first sent on a stream that has ended and left it in doubt. */
  long lostAt = Time.NEVER;

  @Nullable StreamedResponse response;
  @Nullable Failure failure;

  private final Supplier<MessageLite> message;
  private final long began;

  /**
   * @param single the request of the single call, without a write's id
   * @param message the same with that id. It is asked for only once a stream takes it.
   */
  Request(MessageLite single, Supplier<MessageLite> message, int bytes, long began, long deadline) {
    this.message = message;
    this.bytes = bytes;
    isGet = single instanceof GetRequest;
    isStale =
        single instanceof GetRequest get && get.getConsistency() == Consistency.CONSISTENCY_STALE;
    this.began = began;
    this.deadline = deadline;
  }

  /** Whether it would probably time out with an unknown outcome, and delay others that need not. */
  boolean isTooLate(long now, long latency) {
    return deadline - now < Math.min((deadline - began) / 4 * 3, TIME_LEFT_MILLIS_MIN + 3 * latency);
  }

  /** Its stream has ended without its response. */
  void takeBack(boolean mayBeApplied) {
    if (mayBeApplied) {
      lostAt = Math.min(lostAt, sentAt);
    }
    stream = null;
    sentAt = Time.NEVER;
  }

  StreamedRequest encode(long streamTag, boolean isAlone, long now) {
    // The gateway should give up first, since only it can tell that nothing was written. A timeout
    // of 0 would mean none.
    long timeout = Math.clamp((deadline - now) * 9 / 10, 1, TIMEOUT_MILLIS_MAX);
    var encoded = StreamedRequest.newBuilder().setTag(streamTag).setTimeoutMs((int) timeout);
    // On a slow link, a large response looks like silence. So it gets one try.
    encoded.setAnySize(isAlone && lostAt == Time.NEVER);
    MessageLite single = message.get();
    if (single instanceof WriteRequest write) {
      encoded.addAllOperations(write.getOperationsList());
      encoded.setRequestId(write.getRequestId());
      if (write.hasFence()) {
        encoded.setFence(write.getFence());
      }
    } else {
      encoded.setGet((GetRequest) single);
    }
    return encoded.build();
  }
}
