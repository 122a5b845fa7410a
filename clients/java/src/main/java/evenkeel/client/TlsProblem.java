package evenkeel.client;

import io.netty.handler.ssl.NotSslRecordException;
import java.security.cert.CertPathBuilderException;
import java.security.cert.CertPathValidatorException;
import java.security.cert.CertificateException;
import java.security.cert.CertificateExpiredException;
import java.security.cert.CertificateNotYetValidException;
import java.util.Objects;
import java.util.Optional;
import java.util.stream.Stream;
import org.jspecify.annotations.Nullable;

/** Explains why a client and a gateway cannot agree on TLS. */
final class TlsProblem {
  private static final int CAUSES_MAX = 16;

  private TlsProblem() {}

  /** The cause and its remedy, or nothing if the connection has failed for another reason. */
  static Optional<String> of(@Nullable Throwable error) {
    return Stream.iterate(error, Objects::nonNull, Throwable::getCause)
        .limit(CAUSES_MAX)
        .map(TlsProblem::explain)
        .filter(problem -> !problem.isEmpty())
        .reduce((outer, inner) -> inner);
  }

  private static String explain(Throwable cause) {
    String message = String.valueOf(cause.getMessage());
    if (cause instanceof CertificateExpiredException
        || cause instanceof CertificateNotYetValidException) {
      return "the gateway's certificate has expired or is not valid yet;"
          + " renew it, or check the clocks";
    } else if (cause instanceof CertPathBuilderException
        || cause instanceof CertPathValidatorException) {
      return "the gateway's certificate is not from a trusted CA;"
          + " name the cluster's ca.crt, as in EVENKEEL_CA";
    } else if (cause instanceof CertificateException && message.matches("No (subject|name) .*")) {
      return "the gateway's certificate is not valid for the host name ("
          + message
          + "); use one of its names, or set EVENKEEL_CLI_TLS_SERVER_NAME";
    } else if (cause instanceof NotSslRecordException) {
      return "this port does not speak TLS; name no CA, or enable TLS there";
    } else if (message.contains("first 5 bytes: 1503")) {
      // Netty has found a TLS alert in place of HTTP/2's settings.
      return "this port accepts only TLS; name the cluster's ca.crt, as in EVENKEEL_CA";
    }
    return "";
  }
}
