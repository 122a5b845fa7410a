package evenkeel.client;

import com.google.protobuf.MessageLite;
import evenkeel.v1.PoolsOuterClass;
import evenkeel.v1.PoolsOuterClass.WatchPoolRequest;
import evenkeel.v2.RecordsOuterClass.WatchResponse;
import evenkeel.v3.ElectionsOuterClass.ObserveRequest;
import evenkeel.v3.ElectionsOuterClass.ObserveResponse;
import evenkeel.v3.RecordsOuterClass.WatchRequest;
import io.grpc.MethodDescriptor;
import java.util.ArrayDeque;
import java.util.Deque;
import java.util.List;
import java.util.Map;
import java.util.Optional;

/** What a kind of stream asks for, and what it makes of the responses. It does no I/O. */
abstract class Source<M, T> {
  final MethodDescriptor<MessageLite, M> method;

  /** Decoded, and not yet delivered. A response is read only while this is empty. */
  final Deque<T> pending = new ArrayDeque<>();

  Source(MethodDescriptor<MessageLite, M> method) {
    this.method = method;
  }

  /** The request that continues after everything that has been decoded. */
  abstract MessageLite request();

  abstract void decode(M response);

  T take() {
    return pending.remove();
  }

  /** A stream that cannot be resumed for this long reports that. */
  long resumeTimeout() {
    return 60_000;
  }

  static Source<?, Pool> pools(String name) {
    return new Source<PoolsOuterClass.Pool, Pool>(Methods.WATCH_POOL) {
      @Override
      MessageLite request() {
        return WatchPoolRequest.newBuilder().setPool(name).build();
      }

      @Override
      void decode(PoolsOuterClass.Pool response) {
        // An empty message only shows progress.
        if (!response.getName().isEmpty()) {
          pending.add(Pool.of(response));
        }
      }
    };
  }

  static Source<?, Optional<Leader>> leaders(Bytes key, boolean anyRecord) {
    return new Source<ObserveResponse, Optional<Leader>>(Methods.OBSERVE) {
      // Empty until the first response.
      private List<Optional<Leader>> last = List.of();

      @Override
      MessageLite request() {
        return ObserveRequest.newBuilder().setKey(key.data).setAnyRecord(anyRecord).build();
      }

      @Override
      void decode(ObserveResponse response) {
        Optional<Leader> leader =
            response.hasLeader()
                ? Optional.of(new Leader(new Entry(response.getLeader()), response.getToken()))
                : Optional.empty();
        if (!response.getUnchanged() && !last.contains(leader)) {
          last = List.of(leader);
          pending.add(leader);
        }
      }

      @Override
      long resumeTimeout() {
        return Time.NEVER;
      }
    };
  }

  /** Where a watch starts in the first partition that responds. */
  static Source<?, Cursor> start(WatchRequest selected) {
    return new Source<WatchResponse, Cursor>(Methods.WATCH) {
      @Override
      MessageLite request() {
        return selected;
      }

      @Override
      long resumeTimeout() {
        return Time.NEVER;
      }

      @Override
      void decode(WatchResponse response) {
        pending.add(
            new Cursor(
                response.getClusterUuid(),
                Map.of(response.getPartitionId(), response.getPosition()),
                Map.of()));
      }
    };
  }
}
