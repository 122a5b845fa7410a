package evenkeel.client;

import io.grpc.ChannelCredentials;
import io.grpc.TlsChannelCredentials;
import java.io.IOException;
import java.nio.file.Path;
import java.security.GeneralSecurityException;
import java.security.KeyStore;
import java.security.cert.Certificate;
import java.util.List;
import java.util.stream.Stream;
import javax.net.ssl.KeyManagerFactory;
import javax.net.ssl.SSLContext;
import javax.net.ssl.SSLEngine;
import javax.net.ssl.SSLParameters;
import javax.net.ssl.TrustManagerFactory;
import org.jspecify.annotations.Nullable;

/**
 * What the TLS files held at one time. It is replaced only if they change, so identity compares it.
 */
final class Tls {
  /** Without {@code ca}, the JVM's authorities are trusted. */
  record Sources(
      @Nullable Path ca,
      @Nullable Path certificate,
      @Nullable Path key,
      @Nullable String serverName) {}

  private static final char[] NO_PASSWORD = {};

  final Sources sources;
  final ChannelCredentials forGrpc;
  private final List<String> contents;
  private final SSLContext context;

  private Tls(Sources sources, List<String> contents) {
    this.sources = sources;
    this.contents = contents;
    Path reading = sources.ca();
    try {
      KeyStore authorities = emptyStore();
      if (sources.ca() != null) {
        for (Certificate authority : Pem.certificates(contents.get(0))) {
          authorities.setCertificateEntry("ca" + authorities.size(), authority);
        }
      }
      KeyStore own = emptyStore();
      if (sources.certificate() != null) {
        reading = sources.certificate();
        Certificate[] chain = Pem.certificates(contents.get(1)).toArray(Certificate[]::new);
        reading = sources.key();
        own.setKeyEntry("own", Pem.key(contents.get(2), chain[0]), NO_PASSWORD, chain);
      }
      var trust = TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
      trust.init(sources.ca() == null ? null : authorities);
      var keys = KeyManagerFactory.getInstance(KeyManagerFactory.getDefaultAlgorithm());
      keys.init(own, NO_PASSWORD);
      forGrpc =
          TlsChannelCredentials.newBuilder()
              .trustManager(trust.getTrustManagers())
              .keyManager(keys.getKeyManagers())
              .build();
      context = SSLContext.getInstance("TLS");
      context.init(keys.getKeyManagers(), trust.getTrustManagers(), null);
    } catch (GeneralSecurityException | IOException e) {
      throw new IllegalArgumentException(
          "cannot use " + reading + " for TLS: " + e.getMessage(), e);
    }
  }

  /** Returns {@code known} if the files are unchanged. */
  static Tls read(Sources sources, @Nullable Tls known) {
    List<String> contents =
        Stream.of(sources.ca(), sources.certificate(), sources.key())
            .map(file -> file == null ? "" : Credentials.read(file))
            .toList();
    return known != null && known.contents.equals(contents) ? known : new Tls(sources, contents);
  }

  /** The address with the name that its certificate must have. */
  Address expected(Address address) {
    return sources.serverName() == null
        ? address
        : new Address(sources.serverName(), address.port());
  }

  SSLEngine engine(Address address) {
    SSLEngine engine = context.createSSLEngine(expected(address).host(), address.port());
    engine.setUseClientMode(true);
    SSLParameters parameters = engine.getSSLParameters();
    parameters.setEndpointIdentificationAlgorithm("HTTPS");
    engine.setSSLParameters(parameters);
    return engine;
  }

  private static KeyStore emptyStore() throws GeneralSecurityException, IOException {
    KeyStore store = KeyStore.getInstance("JKS");
    store.load(null, null);
    return store;
  }
}
