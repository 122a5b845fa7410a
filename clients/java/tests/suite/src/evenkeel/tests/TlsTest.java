package evenkeel.tests;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import evenkeel.client.Client;
import evenkeel.client.PermissionDeniedException;
import evenkeel.client.UnavailableException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;

/** Client certificates and their keys. */
class TlsTest {
  private static Cluster cluster;

  @BeforeAll
  static void start() throws Exception {
    cluster = Cluster.start(1, 1, true);
  }

  @AfterAll
  static void stop() {
    cluster.close();
  }

  @ParameterizedTest
  @CsvSource({
    "rsa, PRIVATE KEY, genpkey -algorithm RSA",
    "pkcs1, RSA PRIVATE KEY, genrsa -traditional",
    "ec, PRIVATE KEY, genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256",
    "sec1, EC PRIVATE KEY, ecparam -genkey -name secp384r1",
    "ed25519, PRIVATE KEY, genpkey -algorithm ED25519"
  })
  void theKeysOfTheCliAreRead(String name, String label, String generation) throws Exception {
    issue(name, generation, "write");
    assertTrue(Files.readString(file(name + ".key")).contains("BEGIN " + label));
    try (Client client =
        cluster.client().certificate(file(name + ".crt"), file(name + ".key")).build()) {
      assertEquals(1, client.increment(name, 1));
    }
  }

  @Test
  void aChangedCertificateIsUsed() throws Exception {
    issue("rotated", "genpkey -algorithm ED25519", "read");
    try (Client client =
        cluster.client().certificate(file("rotated.crt"), file("rotated.key")).build()) {
      assertThrows(PermissionDeniedException.class, () -> client.put("rotated", "v"));
      assertThrows(PermissionDeniedException.class, client::rebalance);
      issue("rotated", "genpkey -algorithm ED25519", "write");
      Cluster.until(
          () -> client.putAsync("rotated", "v").handle((written, error) -> error == null).get());
    }
  }

  @Test
  void anUnusableKeyNamesItsRemedy() throws Exception {
    openssl("pkey -in ca/operator.key -aes256 -passout pass:secret -out encrypted.key");
    Map.of(
            "encrypted.key",
            "openssl pkey",
            "ca/gateway-0.key",
            "does not belong",
            "ca/ca.crt",
            "no private key",
            "none",
            "cannot read")
        .forEach(
            (key, remedy) -> {
              Client.Builder builder =
                  cluster.client().certificate(file("ca/operator.crt"), file(key));
              String message =
                  assertThrows(IllegalArgumentException.class, builder::build).getMessage();
              assertTrue(message.contains(key) && message.contains(remedy), message);
            });
  }

  @Test
  void aGatewayWithAnotherNameGetsNoRequest() throws Exception {
    try (Client client =
        cluster.client().serverName("other").timeout(Duration.ofSeconds(1)).build()) {
      for (Runnable call : List.<Runnable>of(() -> client.put("key", "v"), client::rebalance)) {
        // On a busy machine, the time may run out before the handshake does.
        Cluster.until(
            () ->
                assertThrows(UnavailableException.class, call::run)
                    .getMessage()
                    .contains("matching other"));
      }
    }
  }

  private static void issue(String name, String generation, String role) throws Exception {
    openssl(generation + " -out " + name + ".key");
    openssl(
        "req -x509 -key %s.key -out %s.crt -subj /CN=%s -CA ca/ca.crt -CAkey ca/ca.key"
                .formatted(name, name, name)
            + " -addext basicConstraints=CA:FALSE -addext extendedKeyUsage=clientAuth"
            + " -addext subjectAltName=URI:urn:evenkeel:role:"
            + role);
  }

  private static void openssl(String words) throws Exception {
    cluster.run(("openssl " + words).split(" ", -1));
  }

  private static Path file(String name) {
    return cluster.folder.resolve(name);
  }
}
