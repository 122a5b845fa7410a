package evenkeel.client;

import com.google.protobuf.MessageLite;
import evenkeel.v1.RecordsOuterClass.GetRequest;
import evenkeel.v3.RecordsOuterClass.StreamedRequest;
import evenkeel.v3.RecordsOuterClass.StreamedResponse;
import evenkeel.v3.RecordsOuterClass.WriteRequest;
import io.grpc.MethodDescriptor;

/**
 * One attempt at a get or a write, which can go on a stream or be a single call. The method and the
 * message are those of the single call.
 */
record Request<T>(
    MethodDescriptor<MessageLite, T> method, MessageLite message, Attempt<T> attempt) {
  /** Others on a stream would have to wait for a larger request. */
  static final int STREAMED_BYTES_MAX = 64 << 10;

  boolean fitsOnStream() {
    return message.getSerializedSize() <= STREAMED_BYTES_MAX;
  }

  boolean isTooLateToSend(long now) {
    return now >= Time.tooLate(attempt.began, attempt.deadline);
  }

  StreamedRequest encode(long tag) {
    // The gateway's refusal should arrive before the attempt is given up, which would leave it in
    // doubt. A timeout of 0 would mean none.
    long timeout = Math.max(attempt.left() * 9 / 10, 1);
    var encoded = StreamedRequest.newBuilder();
    encoded.setTag(tag);
    encoded.setTimeoutMs((int) Math.min(timeout, Integer.MAX_VALUE));
    if (message instanceof WriteRequest write) {
      encoded.addAllOperations(write.getOperationsList());
      encoded.setRequestId(write.getRequestId());
      if (write.hasFence()) {
        encoded.setFence(write.getFence());
      }
    } else {
      encoded.setGet((GetRequest) message);
    }
    return encoded.build();
  }

  @SuppressWarnings("unchecked") // The stream responds with the messages of the single calls.
  void succeed(StreamedResponse response) {
    MessageLite result = response.hasFound() ? response.getFound() : response.getWritten();
    attempt.succeed((T) result);
  }

  void sendAsCall(Connection connection) {
    if (!attempt.isOver()) {
      connection.send(method, message, attempt);
    }
  }
}
