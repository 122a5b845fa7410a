package evenkeel.client;

import static evenkeel.client.RequestIds.ABANDONED_KEYS_MAX;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertNotEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import evenkeel.client.RequestIds.Barrier;
import evenkeel.client.RequestIds.Loan;
import evenkeel.client.RequestIds.Offer;
import evenkeel.client.RequestIds.Outcome;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Random;
import java.util.Set;
import org.junit.jupiter.api.Test;

class RequestIdsTest {
  @Test
  void theNextWriteOfAKeyInheritsTheAbandonedId() {
    var ids = new RequestIds();
    Loan abandoned = borrow(ids, 1);
    ids.giveBack(abandoned, List.of(key(1)), Outcome.IN_DOUBT);
    assertNotEquals(abandoned.id().client(), borrow(ids, 2).id().client());
    Loan heir = borrow(ids, 1);
    assertEquals(abandoned.id().plus(2), heir.id());
    ids.giveBack(heir, List.of(key(1)), Outcome.LOGGED);
    assertFalse(ids.hasAbandoned() || ids.isAbandoned(key(1)));
    assertEquals(abandoned.id().plus(3), borrow(ids, 3).id());
  }

  @Test
  void abandonedKeysAreBounded() {
    var ids = new RequestIds();
    Set<Long> clients = new HashSet<>();
    for (int number = 0; number < 2 * ABANDONED_KEYS_MAX; number++) {
      Loan loan = borrow(ids, number);
      clients.add(loan.id().client());
      ids.giveBack(loan, List.of(key(number)), Outcome.IN_DOUBT);
    }
    assertFalse(ids.isAbandoned(key(ABANDONED_KEYS_MAX - 1)));
    assertTrue(ids.isAbandoned(key(ABANDONED_KEYS_MAX)));
    assertEquals(ABANDONED_KEYS_MAX + 1, clients.size());
  }

  @Test
  void noAbandonedWriteCanFollowALaterOneOfItsKey() {
    for (int seed = 0; seed < 200; seed++) {
      var model = new Model(seed);
      for (int step = 0; step < 200; step++) {
        model.step();
      }
    }
  }

  private static Loan borrow(RequestIds ids, int key) {
    return assertInstanceOf(Loan.class, ids.borrow(List.of(key(key)), /* isFresh= */ false));
  }

  private static Bytes key(int number) {
    return Bytes.of(Integer.toString(number));
  }

  /** {@code earlier} has the writes of its keys that were abandoned before it began. */
  private record Write(Loan loan, List<Bytes> keys, List<RequestIds.Id> earlier) {}

  /** One partition, whose writes overlap and end in any way. */
  private static final class Model {
    private final RequestIds ids = new RequestIds();
    private final List<Write> inFlight = new ArrayList<>();
    private final Map<Bytes, List<RequestIds.Id>> abandoned = new HashMap<>();
    private final Map<Long, Long> logged = new HashMap<>();
    private final Set<RequestIds.Id> used = new HashSet<>();
    private final Random random;
    private final String seed;

    Model(int seed) {
      this.random = new Random(seed);
      this.seed = "seed " + seed;
    }

    void step() {
      if (inFlight.isEmpty() || random.nextBoolean()) {
        begin();
      } else {
        end(inFlight.remove(random.nextInt(inFlight.size())));
      }
    }

    private void begin() {
      List<Bytes> keys = random.ints(1L + random.nextInt(2), 0, 4).mapToObj(n -> key(n)).toList();
      List<RequestIds.Id> earlier = new ArrayList<>();
      keys.forEach(key -> earlier.addAll(abandoned.getOrDefault(key, List.of())));
      boolean isFresh = random.nextInt(10) == 0;
      Offer offer = ids.borrow(keys, isFresh);
      while (offer instanceof Barrier barrier) {
        logged.merge(barrier.id().client(), barrier.id().sequence(), Math::max);
        ids.passed(barrier);
        offer = ids.borrow(keys, isFresh);
      }
      var loan = (Loan) offer;
      assertTrue(used.add(loan.id()) && loan.id().sequence() > highest(loan.id()), seed);
      inFlight.add(new Write(loan, keys, earlier));
    }

    private void end(Write write) {
      RequestIds.Id id = write.loan.id();
      Outcome outcome = List.of(Outcome.values()).get(random.nextInt(3));
      if (outcome == Outcome.LOGGED) {
        assertTrue(id.sequence() > highest(id), seed);
        logged.put(id.client(), id.sequence());
        write.earlier.forEach(earlier -> assertTrue(earlier.sequence() <= highest(earlier), seed));
      } else if (outcome == Outcome.IN_DOUBT) {
        write.keys.forEach(key -> abandoned.computeIfAbsent(key, _ -> new ArrayList<>()).add(id));
      }
      ids.giveBack(write.loan, write.keys, outcome);
    }

    private long highest(RequestIds.Id id) {
      return logged.getOrDefault(id.client(), 0L);
    }
  }
}
