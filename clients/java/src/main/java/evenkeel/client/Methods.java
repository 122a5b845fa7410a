package evenkeel.client;

import com.google.protobuf.Empty;
import com.google.protobuf.Int32Value;
import com.google.protobuf.MessageLite;
import evenkeel.v1.PoolsOuterClass;
import evenkeel.v1.PoolsOuterClass.Assignment;
import evenkeel.v1.PoolsOuterClass.RaiseFenceResponse;
import evenkeel.v2.PoolsOuterClass.FailureReported;
import evenkeel.v2.RecordsOuterClass.GetResponse;
import evenkeel.v2.RecordsOuterClass.Keyspace;
import evenkeel.v2.RecordsOuterClass.ListResponse;
import evenkeel.v2.RecordsOuterClass.WatchResponse;
import evenkeel.v3.ElectionsOuterClass.ObserveResponse;
import evenkeel.v3.RecordsOuterClass.SessionResponse;
import evenkeel.v3.RecordsOuterClass.StreamedResponses;
import evenkeel.v3.RecordsOuterClass.WriteResponse;
import io.grpc.MethodDescriptor;
import io.grpc.protobuf.lite.ProtoLiteUtils;

/** The gRPC methods that the client calls. */
final class Methods {
  static final MethodDescriptor<MessageLite, GetResponse> GET =
      unary("v2.Records/Get", GetResponse.getDefaultInstance());
  static final MethodDescriptor<MessageLite, WriteResponse> WRITE =
      unary("v3.Records/Write", WriteResponse.getDefaultInstance());
  static final MethodDescriptor<MessageLite, ListResponse> LIST =
      unary("v3.Records/List", ListResponse.getDefaultInstance());
  static final MethodDescriptor<MessageLite, SessionResponse> RENEW =
      unary("v3.Records/Renew", SessionResponse.getDefaultInstance());
  static final MethodDescriptor<MessageLite, SessionResponse> RELEASE =
      unary("v3.Records/Release", SessionResponse.getDefaultInstance());
  static final MethodDescriptor<MessageLite, Keyspace> COLOCATE =
      unary("v2.Records/Colocate", Keyspace.getDefaultInstance());
  static final MethodDescriptor<MessageLite, Keyspace> DESCRIBE =
      unary("v2.Records/Describe", Keyspace.getDefaultInstance());
  static final MethodDescriptor<MessageLite, Assignment> JOIN =
      unary("v1.Pools/Join", Assignment.getDefaultInstance());
  static final MethodDescriptor<MessageLite, Assignment> HEARTBEAT =
      unary("v1.Pools/Heartbeat", Assignment.getDefaultInstance());
  static final MethodDescriptor<MessageLite, Assignment> AWAIT_ASSIGNMENT =
      unary("v1.Pools/AwaitAssignment", Assignment.getDefaultInstance());
  static final MethodDescriptor<MessageLite, RaiseFenceResponse> RAISE_FENCE =
      unary("v1.Pools/RaiseFence", RaiseFenceResponse.getDefaultInstance());
  static final MethodDescriptor<MessageLite, FailureReported> REPORT_FAILURE =
      unary("v2.Pools/ReportFailure", FailureReported.getDefaultInstance());
  static final MethodDescriptor<MessageLite, WatchResponse> WATCH =
      streaming("v3.Records/Watch", WatchResponse.getDefaultInstance());
  static final MethodDescriptor<MessageLite, ObserveResponse> OBSERVE =
      streaming("v3.Elections/Observe", ObserveResponse.getDefaultInstance());
  static final MethodDescriptor<MessageLite, PoolsOuterClass.Pool> WATCH_POOL =
      streaming("v1.Pools/WatchPool", PoolsOuterClass.Pool.getDefaultInstance());
  static final MethodDescriptor<MessageLite, StreamedResponses> STREAM =
      method(
          MethodDescriptor.MethodType.BIDI_STREAMING,
          "v3.Requests/Stream",
          StreamedResponses.getDefaultInstance());

  /** Only its status is of interest. */
  static final MethodDescriptor<MessageLite, Empty> TOPOLOGY =
      unary("v1.Cluster/Topology", Empty.getDefaultInstance());

  /** Its response has the form of an {@code Int32Value}, and its request that of an empty one. */
  static final MethodDescriptor<MessageLite, Int32Value> CHECK_HEALTH =
      unary("", Int32Value.getDefaultInstance()).toBuilder()
          .setFullMethodName("grpc.health.v1.Health/Check")
          .build();

  private Methods() {}

  private static <T extends MessageLite> MethodDescriptor<MessageLite, T> unary(
      String name, T response) {
    return method(MethodDescriptor.MethodType.UNARY, name, response);
  }

  private static <T extends MessageLite> MethodDescriptor<MessageLite, T> streaming(
      String name, T response) {
    return method(MethodDescriptor.MethodType.SERVER_STREAMING, name, response);
  }

  private static <T extends MessageLite> MethodDescriptor<MessageLite, T> method(
      MethodDescriptor.MethodType type, String name, T response) {
    // Requests are only encoded, for which the type of the instance does not matter.
    var requests = ProtoLiteUtils.<MessageLite>marshaller(response);
    return MethodDescriptor.newBuilder(requests, ProtoLiteUtils.marshaller(response))
        .setType(type)
        .setFullMethodName("evenkeel." + name)
        .build();
  }
}
