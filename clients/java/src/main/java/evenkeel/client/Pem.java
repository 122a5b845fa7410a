package evenkeel.client;

import java.io.ByteArrayInputStream;
import java.io.ByteArrayOutputStream;
import java.security.GeneralSecurityException;
import java.security.KeyFactory;
import java.security.PrivateKey;
import java.security.Signature;
import java.security.cert.Certificate;
import java.security.cert.CertificateFactory;
import java.security.spec.PKCS8EncodedKeySpec;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Base64;
import java.util.List;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import java.util.stream.Stream;

/** Reads certificates, and the keys that the CLI reads. The JDK itself knows only PKCS#8. */
final class Pem {
  private static final Pattern BLOCK =
      Pattern.compile("-----BEGIN ([A-Z ]+)-----(.*?)-----END \\1-----", Pattern.DOTALL);
  private static final int SEQUENCE = 0x30;
  private static final int OCTET_STRING = 0x04;
  private static final byte[] VERSION_0 = {0x02, 0x01, 0x00};

  private Pem() {}

  static List<Certificate> certificates(String text) throws GeneralSecurityException {
    List<Certificate> found = new ArrayList<>();
    for (Matcher block = BLOCK.matcher(text); block.find(); ) {
      if (block.group(1).equals("CERTIFICATE")) {
        found.add(
            CertificateFactory.getInstance("X.509")
                .generateCertificate(new ByteArrayInputStream(decode(block))));
      }
    }
    if (found.isEmpty()) {
      throw new GeneralSecurityException("it holds no certificate; name a PEM file");
    }
    return found;
  }

  /** Reads PKCS#8, PKCS#1 or SEC1, and checks that the key belongs to the certificate. */
  static PrivateKey key(String text, Certificate certificate) throws GeneralSecurityException {
    for (Matcher block = BLOCK.matcher(text); block.find(); ) {
      if (block.group().contains("ENCRYPTED PRIVATE") || block.group().contains("Proc-Type:")) {
        throw new GeneralSecurityException(
            "it is encrypted; convert it with `openssl pkey -in FILE -out NEW_FILE`");
      }
      if (block.group(1).endsWith("PRIVATE KEY")) {
        byte[] der =
            block.group(1).equals("PRIVATE KEY")
                ? decode(block)
                : toPkcs8(decode(block), certificate);
        KeyFactory keys = KeyFactory.getInstance(certificate.getPublicKey().getAlgorithm());
        return matching(keys.generatePrivate(new PKCS8EncodedKeySpec(der)), certificate);
      }
    }
    throw new GeneralSecurityException("it holds no private key; name a PEM file");
  }

  private static PrivateKey matching(PrivateKey key, Certificate certificate)
      throws GeneralSecurityException {
    Signature signature =
        Signature.getInstance(
            switch (key.getAlgorithm()) {
              case "RSA" -> "SHA256withRSA";
              case "EC" -> "SHA256withECDSA";
              default -> key.getAlgorithm();
            });
    signature.initSign(key);
    signature.update(VERSION_0);
    byte[] signed = signature.sign();
    signature.initVerify(certificate.getPublicKey());
    signature.update(VERSION_0);
    if (!signature.verify(signed)) {
      throw new GeneralSecurityException(
          "it does not belong to the certificate; name the key that does");
    }
    return key;
  }

  private static byte[] decode(Matcher block) throws GeneralSecurityException {
    try {
      return Base64.getMimeDecoder().decode(block.group(2));
    } catch (IllegalArgumentException e) {
      throw new GeneralSecurityException(
          "its " + block.group(1) + " is damaged; copy the file again", e);
    }
  }

  /**
   * PKCS#8 wraps the other formats with the algorithm's identifier, which is the first field of the
   * public key.
   */
  private static byte[] toPkcs8(byte[] key, Certificate certificate) {
    byte[] publicKey = certificate.getPublicKey().getEncoded();
    int start = 2 + (publicKey[1] < 0 ? publicKey[1] & 0x7f : 0);
    byte[] algorithm =
        Arrays.copyOfRange(publicKey, start, start + 2 + (publicKey[start + 1] & 0x7f));
    return der(SEQUENCE, VERSION_0, algorithm, der(OCTET_STRING, key));
  }

  private static byte[] der(int tag, byte[]... fields) {
    int length = Stream.of(fields).mapToInt(field -> field.length).sum();
    var out = new ByteArrayOutputStream();
    out.write(tag);
    if (length > 0x7f) {
      out.write(length > 0xff ? 0x82 : 0x81);
    }
    if (length > 0xff) {
      out.write(length >> 8);
    }
    out.write(length);
    Stream.of(fields).forEach(out::writeBytes);
    return out.toByteArray();
  }
}
