package evenkeel.client;

import static evenkeel.client.Lane.CHECK_AFTER_MILLIS;
import static evenkeel.client.Lane.OVERTAKEN_MILLIS_MAX;
import static evenkeel.client.Lane.SILENCE_MILLIS_MIN;
import static evenkeel.client.Lane.TICK_MILLIS;
import static evenkeel.client.RequestStream.CHECK_TAG;
import static org.junit.jupiter.api.Assertions.assertArrayEquals;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNotNull;
import static org.junit.jupiter.api.Assertions.assertTrue;

import evenkeel.shaded.com.google.protobuf.MessageLite;
import evenkeel.shaded.io.grpc.Status;
import evenkeel.shaded.v1.RecordsOuterClass.Consistency;
import evenkeel.shaded.v1.RecordsOuterClass.GetRequest;
import evenkeel.shaded.v3.RecordsOuterClass.StreamedRequest;
import evenkeel.shaded.v3.RecordsOuterClass.StreamedResponse;
import evenkeel.shaded.v3.RecordsOuterClass.StreamedResponses;
import evenkeel.shaded.v3.RecordsOuterClass.WriteRequest;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.stream.LongStream;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;

/** A lane of three gateways, with a clock that only the test advances. */
class LaneTest implements Lane.Effects {
  private static final long MINUTE = 60_000;

  private final Rotation rotation =
      new Rotation(Stream.of("a", "b", "c").map(host -> new Address(host, 1)).toList(), 0);
  private final Lane lane = new Lane(this, rotation, /* offset= */ 0, /* silenceMax= */ 2_000);
  private final List<RequestStream> opened = new ArrayList<>();
  private final List<Boolean> onNewConnections = new ArrayList<>();
  private final List<RequestStream> silent = new ArrayList<>();
  private final List<RequestStream> closed = new ArrayList<>();
  private Credentials.Identity identity = new Credentials.Identity("old", null);
  private long now;

  @Test
  void aRequestIsSentOnceWhileItsStreamShowsProgress() {
    RequestStream stream = served();
    put(MINUTE);
    assertTags(stream, 2);
    for (int count = 0; count < 50; count++) {
      pass(100);
      answer(stream);
      assertTags(stream);
    }
    assertOpenedAt(0);
  }

  @Test
  void aSilentStreamKeepsItsRequestsUntilAnotherHasOpened() {
    RequestStream stream = served();
    Request sent = put(MINUTE);
    assertTags(stream, 2);
    long sentAt = now;
    pass(SILENCE_MILLIS_MIN);
    Request unsent = put(MINUTE);
    assertTags(stream);
    pass(SILENCE_MILLIS_MIN);
    assertOpenedAt(0, 1, 2, 0);
    assertEquals(List.of(false, false, true, false), onNewConnections);
    assertEquals(Time.NEVER, sent.lostAt);

    RequestStream next = accept(2);
    assertTags(next, 1);
    answer(next, 1);
    pass(OVERTAKEN_MILLIS_MAX);
    assertTags(next, 2);
    assertEquals(List.of(sentAt, Time.NEVER), List.of(sent.lostAt, unsent.lostAt));
    assertEquals(next, sent.stream);
    assertEquals(2, rotation.current());
    assertEquals(stream, silent.getFirst());
  }

  @Test
  void nothingIsSentAgainIfBothStreamsRespondAfterAStall() {
    RequestStream stream = served();
    Request request = put(MINUTE);
    assertTags(stream, 2);
    pass(4_000);
    RequestStream next = accept(1);
    pass(OVERTAKEN_MILLIS_MAX - TICK_MILLIS);
    answer(stream, 2);
    pass(1_000);
    assertTags(next);
    assertNotNull(request.response);
    assertEquals(Time.NEVER, request.lostAt);
    assertEquals(List.of(next), opened.stream().filter(one -> !closed.contains(one)).toList());
  }

  @Test
  void aStallOfTheClientIsNoSilence() {
    Request request = put(MINUTE);
    // As when a JVM loads the classes for its first handshake.
    for (int stall = 0; stall < 3; stall++) {
      now += 2_000;
      pass(TICK_MILLIS);
    }
    RequestStream stream = accept(0);
    assertTags(stream, 1);
    assertEquals(List.of(request), answer(stream, 1));
    assertOpenedAt(0);
  }

  @Test
  void aStreamThatOpensLateServesAndLeavesNothingInDoubt() {
    Request request = put(MINUTE);
    pass(2 * SILENCE_MILLIS_MIN);
    RequestStream first = accept(0);
    assertTags(first, 1);
    assertEquals(List.of(request), answer(first, 1));
    assertEquals(Time.NEVER, request.lostAt);
    assertEquals(0, rotation.current());
  }

  @Test
  void getsLeaveWithTheCheckAndWritesWaitForItsResponse() {
    Request abandoned = get();
    Request early = get();
    put(MINUTE);
    get();
    RequestStream stream = opened.getFirst();
    assertTags(stream, CHECK_TAG, 1, 2);
    assertTags(stream);
    lane.abandon(abandoned, now);
    assertEquals(List.of(early), answer(stream, CHECK_TAG, 1, 2));
    assertTags(stream, 3, 4);
  }

  @Test
  void anEarlyGetTakesTheStreamThatOpensFirst() {
    Request get = get();
    assertTags(opened.getFirst(), CHECK_TAG, 1);
    pass(SILENCE_MILLIS_MIN);
    RequestStream next = accept(1);
    assertTags(next, 1);
    assertEquals(List.of(), answer(opened.getFirst(), CHECK_TAG, 1));
    assertEquals(List.of(get), answer(next, 1));
    assertEquals(Time.NEVER, get.lostAt);
  }

  @Test
  void impatientCallersDoNotHideSilence() {
    RequestStream stream = served();
    for (long tick = 0; tick < SILENCE_MILLIS_MIN / TICK_MILLIS; tick++) {
      Request request = put(MINUTE);
      lane.take(stream, now);
      pass(TICK_MILLIS);
      lane.abandon(request, now);
    }
    assertOpenedAt(0, 1);
  }

  @Test
  void aWithdrawalPrecedesLaterRequests() {
    RequestStream stream = served();
    Request sent = put(MINUTE);
    assertTags(stream, 2);
    Request unsent = put(MINUTE);
    Request later = put(MINUTE);
    lane.abandon(sent, now);
    lane.abandon(unsent, now);
    assertTags(stream, 2, 3);
    assertEquals(List.of(later), answer(stream, 2, 3));
    assertEquals(Time.NEVER, unsent.sentAt);
  }

  @Test
  void aBacklogWaitsForTheWindowAndSkipsWhatIsTooLate() {
    RequestStream stream = served();
    answerWithWindow(stream, 2);
    List<Request> all =
        LongStream.of(MINUTE, MINUTE, 1_000, MINUTE, 1_000).mapToObj(this::put).toList();
    assertTags(stream, 2, 3);
    assertTags(stream);
    now += 600;
    answerWithWindow(stream, 2, 2, 3);
    assertTags(stream, 4, 5);
    // The last one is as late as the third, but keeps no other waiting.
    assertEquals(
        List.of(0L, 0L, Time.NEVER, 600L, 600L), all.stream().map(one -> one.sentAt).toList());
    assertTrue(lane.whyUnanswered(all.get(2)).message().contains("it was not sent"));
  }

  @Test
  void anOutageDoesNotMakeTheBacklogTooLate() {
    RequestStream stream = served();
    answerWithWindow(stream, 1);
    List<Request> all = LongStream.of(15_000, 15_000, 15_000).mapToObj(this::put).toList();
    assertTags(stream, 2);
    now += 10_000;
    answerWithWindow(stream, 1, 2);
    assertTags(stream, 3);
    assertEquals(now, all.get(1).sentAt);
  }

  @Test
  void aMessageEndsAtItsSizeAndOnlyALoneRequestTakesAnySize() {
    RequestStream stream = served();
    put(MINUTE);
    assertTrue(lane.take(stream, now).getFirst().getAnySize());
    for (int count = 0; count < 3; count++) {
      enqueue(WriteRequest.getDefaultInstance(), MINUTE, 40_000);
    }
    List<StreamedRequest> message = lane.take(stream, now);
    assertEquals(List.of(false, false), message.stream().map(one -> one.getAnySize()).toList());
    assertEquals(MINUTE * 9 / 10, message.getFirst().getTimeoutMs());
    assertTags(stream, 5);
  }

  @Test
  void aQueueOutlastsStreamsThatFailAndKeepsItsOrder() {
    RequestStream stream = served();
    Request first = put(MINUTE);
    Request second = put(MINUTE);
    assertTags(stream, 2, 3);
    Request third = put(MINUTE);
    for (int number = 0; number < 4; number++) {
      assertEquals(List.of(), lane.ended(opened.get(number), Failure.broken("reset"), now));
    }
    assertOpenedAt(0, 1, 2, 0);
    pass(350);
    assertTags(accept(4), 1, 2, 3);
    assertEquals(List.of(1L, 2L, 3L), List.of(first.tag, second.tag, third.tag));
    assertEquals(Time.NEVER, third.lostAt);
  }

  @ParameterizedTest
  @CsvSource({"'', true", "ANSWERS_UNTAKEN, true", "STOPPING, false"})
  void theEndOfAStreamDecidesWhetherItsRequestsAreInDoubt(String reason, boolean isInDoubt) {
    RequestStream stream = served();
    Request request = put(MINUTE);
    assertTags(stream, 2);
    lane.ended(stream, failure(Status.Code.UNAVAILABLE, reason), now);
    assertEquals(isInDoubt ? now : Time.NEVER, request.lostAt);
    assertEquals(Time.NEVER, request.sentAt);
  }

  @Test
  void anIsolatedGatewayEndsStaleGetsAndAFinalRefusalEndsAll() {
    Request stale = get(Consistency.CONSISTENCY_STALE);
    Request other = put(MINUTE);
    Failure isolation = failure(Status.Code.UNAVAILABLE, "NO_LEADER");
    assertEquals(List.of(stale), lane.ended(opened.get(0), isolation, now));
    assertEquals(List.of(), lane.ended(opened.get(1), Failure.broken("refused"), now));
    assertTrue(lane.isIsolated());
    assertEquals(isolation, lane.whyUnanswered(other));
    Failure refusal = failure(Status.Code.UNAUTHENTICATED, "UNKNOWN_TOKEN");
    assertEquals(List.of(other), lane.ended(opened.get(2), refusal, now));
  }

  @Test
  void eachCallLearnsOfAFinalRefusalAtOnce() {
    Failure refusal = failure(Status.Code.UNAUTHENTICATED, "UNKNOWN_TOKEN");
    for (int number = 0; number < 10; number++) {
      Request request = put(MINUTE);
      assertEquals(number + 1, opened.size());
      assertEquals(List.of(request), lane.ended(opened.get(number), refusal, now));
    }
  }

  @Test
  void aRefusalByAnIsolatedGatewaySparesTheNextStreamANewConnection() {
    RequestStream stream = served();
    put(MINUTE);
    assertTags(stream, 2);
    pass(SILENCE_MILLIS_MIN);
    lane.ended(opened.get(1), failure(Status.Code.UNAVAILABLE, "NO_LEADER"), now);
    pass(SILENCE_MILLIS_MIN - TICK_MILLIS);
    assertEquals(List.of(false, false, false), onNewConnections);
    // Behind a proxy, the usual connection may lead to another machine, which is really silent.
    pass(TICK_MILLIS);
    assertEquals(List.of(false, false, false, true), onNewConnections);
  }

  @Test
  void anIdleStreamNeedsNoTicksAndTakesTheNextRequestWhileItsSuccessorOpens() {
    RequestStream stream = served();
    assertFalse(lane.tick(now));
    now += 60 * MINUTE;
    put(MINUTE);
    assertOpenedAt(0, 0);
    assertTags(stream, 2);
    accept(1);
    answer(stream, 2);
    assertFalse(lane.tick(now));
    put(MINUTE);
    assertOpenedAt(0, 0);
    assertTags(opened.get(1), 1);
  }

  @Test
  void theEndOfAnIdleStreamIsNoReasonToLeaveItsGateway() {
    lane.ended(served(), Failure.broken("reset"), now);
    put(MINUTE);
    assertOpenedAt(0, 0);
  }

  @Test
  void newCredentialsReplaceTheStream() {
    RequestStream stream = served();
    identity = new Credentials.Identity("new", null);
    put(MINUTE);
    assertTags(stream);
    assertTags(accept(1), 1);
    assertEquals(identity, opened.get(1).identity);
  }

  @Test
  void theStreamChecksTheGatewayForSingleCalls() {
    RequestStream stream = served();
    lane.singleCallBegan();
    pass(CHECK_AFTER_MILLIS);
    assertTags(stream, CHECK_TAG);
    pass(SILENCE_MILLIS_MIN);
    accept(1);
    pass(OVERTAKEN_MILLIS_MAX);
    assertEquals(List.of(stream), silent);
  }

  @Override
  public Credentials.Identity identity() {
    return identity;
  }

  @Override
  public void open(RequestStream stream, boolean onNewConnection) {
    opened.add(stream);
    onNewConnections.add(onNewConnection);
  }

  @Override
  public void wake(RequestStream stream) {}

  @Override
  public void adopt(RequestStream stream) {}

  @Override
  public void declareSilent(RequestStream stream) {
    silent.add(stream);
  }

  @Override
  public void close(RequestStream stream) {
    closed.add(stream);
  }

  /** Returns an open stream that has served a request. */
  private RequestStream served() {
    put(MINUTE);
    RequestStream stream = accept(0);
    assertTags(stream, 1);
    answer(stream, 1);
    return stream;
  }

  private Request put(long timeout) {
    return enqueue(WriteRequest.getDefaultInstance(), timeout, 10);
  }

  private Request get(Consistency consistency) {
    return enqueue(GetRequest.newBuilder().setConsistency(consistency).build(), MINUTE, 10);
  }

  private Request get() {
    return get(Consistency.CONSISTENCY_LINEARIZABLE);
  }

  private Request enqueue(MessageLite message, long timeout, int bytes) {
    var request = new Request(message, () -> message, bytes, now, now + timeout);
    lane.enqueue(request, now);
    return request;
  }

  private void pass(long millis) {
    for (long tick = 0; tick < millis / TICK_MILLIS; tick++) {
      now += TICK_MILLIS;
      lane.tick(now);
    }
  }

  /** Answers the check of the stream with this number. */
  private RequestStream accept(int number) {
    RequestStream stream = opened.get(number);
    assertTags(stream, CHECK_TAG);
    answer(stream, CHECK_TAG);
    return stream;
  }

  private List<Request> answer(RequestStream stream, long... tags) {
    return answerWithWindow(stream, 0, tags);
  }

  private List<Request> answerWithWindow(RequestStream stream, int window, long... tags) {
    var message = StreamedResponses.newBuilder().setWindow(window);
    for (long tag : tags) {
      message.addResponses(StreamedResponse.newBuilder().setTag(tag));
    }
    return lane.received(stream, message.build(), now);
  }

  /** Takes the stream's next message. */
  private void assertTags(RequestStream stream, long... tags) {
    assertArrayEquals(
        tags, lane.take(stream, now).stream().mapToLong(StreamedRequest::getTag).toArray());
  }

  private void assertOpenedAt(int... gateways) {
    assertArrayEquals(gateways, opened.stream().mapToInt(stream -> stream.gateway).toArray());
  }

  private static Failure failure(Status.Code code, String reason) {
    return new Failure(code, "ended", reason, Map.of(), 0);
  }
}
