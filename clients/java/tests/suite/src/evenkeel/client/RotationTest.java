package evenkeel.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.util.ArrayList;
import java.util.List;
import java.util.stream.IntStream;
import org.junit.jupiter.api.Test;

/** The rules for choosing a gateway, with the time given. */
class RotationTest {
  private final Rotation rotation = rotationOf(3);

  @Test
  void aFailureMovesOnIfNothingSucceeds() {
    rotation.succeeded(0, 0, 1_000);
    rotation.failed(0, 1_100, 1_201);
    assertEquals(1, rotation.current());
    rotation.failed(0, 1_100, 1_202);
    assertEquals(1, rotation.current());
  }

  @Test
  void itStaysAfterASuccessDuringTheAttempt() {
    rotation.succeeded(0, 0, 1_100);
    rotation.failed(0, 1_000, 3_000);
    assertEquals(0, rotation.current());
  }

  @Test
  void itStaysAfterARecentSuccess() {
    rotation.succeeded(0, 0, 1_000);
    rotation.failed(0, 1_150, 1_200);
    assertEquals(0, rotation.current());
  }

  @Test
  void aSuccessElsewhereDoesNotKeepItAtAFailingGateway() {
    rotation.succeeded(2, 2, 1_100);
    rotation.failed(0, 1_000, 1_101);
    assertEquals(1, rotation.current());
  }

  @Test
  void itFollowsACallThatSucceedsElsewhere() {
    rotation.succeeded(0, 2, 1_000);
    assertEquals(2, rotation.current());
    rotation.succeeded(0, 1, 1_001);
    assertEquals(2, rotation.current());
  }

  @Test
  void aBrokenWatchAlwaysMovesItOn() {
    rotation.succeeded(0, 0, 1_000);
    rotation.leave(0);
    assertEquals(1, rotation.current());
  }

  @Test
  void earlierGatewaysAreReviewedEveryTenToTwentySeconds() {
    assertEquals(List.of(), rotation.review(20_000));
    rotation.leave(0);
    rotation.leave(1);
    assertEquals(List.of(), rotation.review(29_999));
    assertEquals(List.of(0, 1), rotation.review(40_000));
    assertEquals(List.of(), rotation.review(49_999));
  }

  @Test
  void itReturnsToTheEarliestGatewayThatServes() {
    rotation.leave(0);
    rotation.leave(1);
    assertTrue(rotation.returnTo(0));
    assertFalse(rotation.returnTo(1));
    assertEquals(0, rotation.current());
  }

  @Test
  void aCallInFlightDoesNotUndoAReturn() {
    rotation.leave(0);
    assertTrue(rotation.returnTo(0));
    rotation.succeeded(1, 1, 1_000);
    assertEquals(0, rotation.current());
  }

  @Test
  void returnsThatDoNotLastBecomeRare() {
    rotation.leave(0);
    List<Integer> returns = new ArrayList<>();
    for (int review = 1; review <= 68; review++) {
      if (!rotation.review(review * 20_000L).isEmpty() && rotation.returnTo(0)) {
        returns.add(review);
      }
      if (review != 63) {
        rotation.leave(0);
      }
    }
    assertEquals(List.of(1, 3, 7, 15, 31, 47, 63, 65, 67), returns);
  }

  @Test
  void oneAddressIsCheckedInEveryTwentiethReview() {
    Rotation single = rotationOf(1);
    for (long review = 1; review <= 40; review++) {
      List<Integer> expected = review % 20 == 0 ? List.of(0) : List.of();
      assertEquals(expected, single.review(review * 20_000));
    }
    assertTrue(single.returnTo(0));
  }

  private static Rotation rotationOf(int gateways) {
    return new Rotation(
        IntStream.range(0, gateways).mapToObj(index -> new Address("gateway" + index, 1)).toList(),
        0);
  }
}
