package evenkeel.tests;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import evenkeel.client.Bytes;
import evenkeel.client.Client;
import evenkeel.client.Cursor;
import evenkeel.client.InvalidArgumentException;
import evenkeel.client.MemberOptions;
import evenkeel.client.NotFoundException;
import evenkeel.client.Operation;
import evenkeel.client.PreconditionFailedException;
import evenkeel.client.Query;
import evenkeel.client.Revision;
import java.time.Duration;
import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.function.UnaryOperator;
import org.junit.jupiter.api.Test;

/** Bad input, and values that must survive as text. */
class InputTest {
  @Test
  void unusableSettingsAreNamed() {
    Map<String, UnaryOperator<Client.Builder>> cases =
        Map.of(
            "HOST:PORT", builder -> builder.gateways("http://localhost:26500/path"),
            "brackets", builder -> builder.gateways("::1"),
            "'localhost:99999'", builder -> builder.gateways("localhost:99999"),
            "'' is not an address", builder -> builder.gateways(List.of()),
            "unencrypted", builder -> builder.gateways("gateway.invalid").token("secret"),
            "one line", builder -> builder.token("two\nlines"),
            "POOL/SHARD/TOKEN", builder -> builder.fence("nightly/0"),
            "has no CA", builder -> builder.api("https://localhost:8080"),
            "timeout is PT0S", builder -> builder.timeout(Duration.ZERO));
    cases.forEach(
        (expected, setting) -> {
          String message =
              assertThrows(
                      IllegalArgumentException.class, () -> setting.apply(Client.builder()).build())
                  .getMessage();
          assertTrue(message.contains(expected), message);
        });
  }

  @Test
  void badRequestsAreRefusedWithTheirReason() throws Exception {
    try (Client client = Cluster.shared().client().build()) {
      assertInvalid("EMPTY_KEY", () -> client.put("", "v"));
      assertInvalid("EMPTY_BATCH", client::batch);
      assertInvalid("VALUE_TOO_LARGE", () -> client.put("bad", "x".repeat(2 << 20)));
      assertInvalid("MESSAGE_TOO_LARGE", () -> client.put("bad", "x".repeat(20 << 20)));
      assertInvalid(
          "BAD_TTL",
          () -> client.execute(Operation.put("bad", "v").withTtl(Duration.ofSeconds(-1))));
      assertInvalid("BAD_TTL", () -> client.session(Duration.ofSeconds(Long.MAX_VALUE)));
      assertInvalid("BAD_PAGE_SIZE", () -> client.page(Query.all().withPageSize(-1)));
      assertInvalid("BAD_POOL_NAME", () -> client.lock("a/b"));
      assertInvalid("BAD_SHARDS", () -> client.join(MemberOptions.pool("bad", -1), new Loaded()));
      assertInvalid(
          "BAD_TIMEOUT",
          () ->
              client.join(
                  MemberOptions.pool("bad", 1).withUnloadTime(Duration.ofDays(1)), new Loaded()));
      assertThrows(NotFoundException.class, () -> client.pool("bad"));
      assertEquals(Optional.empty(), client.get("bad"));
    }
  }

  @Test
  void aLongBinaryKeyDoesNotHideTheRefusal() throws Exception {
    byte[] key = new byte[1_000];
    Arrays.fill(key, (byte) 0xff);
    try (Client client = Cluster.shared().client().build()) {
      Operation check = Operation.check(Bytes.of(key)).ifPresent();
      var refused =
          assertThrows(
              PreconditionFailedException.class,
              () -> client.batch(Operation.delete(Bytes.of(key)), check));
      assertEquals("1", refused.metadata().get("operation"));
    }
  }

  @Test
  void revisionsAndCursorsKeepTheirTopBits() {
    String revision = "f7e5504410b1426f9247bb680e5fe0c8-18446744073709551615";
    assertEquals(revision, Revision.parse(revision).toString());
    String cursor = "f7e55044-10b1-426f-9247-bb680e5fe0c8@1:18446744073709551615,2:4~2:3";
    assertEquals(cursor, Cursor.parse(cursor).toString());
    for (String text :
        List.of("", "1", "1:", "1:2,", "1:2,1:3", "x@1:2", "1:99999999999999999999")) {
      assertThrows(IllegalArgumentException.class, () -> Cursor.parse(text), text);
      assertThrows(IllegalArgumentException.class, () -> Revision.parse(text), text);
    }
  }

  @Test
  void nothingIsDroppedInSilence() {
    assertEquals("🙂", Bytes.of("🙂").toString());
    assertThrows(IllegalArgumentException.class, () -> Bytes.of("🙂".substring(0, 1)));
    assertThrows(
        IllegalStateException.class, () -> Operation.delete("key").withTtl(Duration.ofDays(1)));
    assertThrows(
        IllegalStateException.class, () -> Operation.delete("key").ifPresent().ifVersion(1));
  }

  private static void assertInvalid(String reason, Runnable call) {
    assertEquals(reason, assertThrows(InvalidArgumentException.class, call::run).reason());
  }
}
