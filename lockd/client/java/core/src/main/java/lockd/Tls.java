package lockd;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.net.Socket;
import java.security.GeneralSecurityException;
import java.security.KeyFactory;
import java.security.KeyStore;
import java.security.PrivateKey;
import java.security.Signature;
import java.security.cert.Certificate;
import java.security.cert.CertificateException;
import java.security.cert.CertificateFactory;
import java.security.spec.PKCS8EncodedKeySpec;
import java.util.Base64;
import java.util.List;
import java.util.Map;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import javax.net.ssl.KeyManagerFactory;
import javax.net.ssl.SNIHostName;
import javax.net.ssl.SSLContext;
import javax.net.ssl.SSLException;
import javax.net.ssl.SSLParameters;
import javax.net.ssl.SSLSocket;
import javax.net.ssl.TrustManagerFactory;

/** The TLS settings of one configuration: it trusts only the cell's authority. */
final class Tls {
  private static final String SERVER_NAME = "node.lockd.internal";
  private static final Pattern KEY = Pattern.compile("-----BEGIN PRIVATE KEY-----([^-]+)");
  private static final Pattern REFUSAL =
      Pattern.compile("alert: .*(certificate|_ca|denied|decrypt)");

  /** Matches the indentation and byte order marks that would hide a section of a PEM file. */
  private static final Pattern MARGIN = Pattern.compile("(?m)^[ \\t\\uFEFF]+");

  /** A signature algorithm for each kind of key. */
  private static final Map<String, String> SIGNATURES =
      Map.of("EC", "SHA256withECDSA", "RSA", "SHA256withRSA", "EdDSA", "EdDSA");

  final Config config;
  private final SSLContext context;

  Tls(Config config) {
    this.config = config;
    try {
      // Use JKS for this in-memory key store: PKCS #12 would spend a tenth of a second on its
      // password.
      KeyStore trusted = KeyStore.getInstance("JKS");
      trusted.load(null, null);
      for (Certificate authority : certificates("ca", config.ca())) {
        trusted.setCertificateEntry("ca" + trusted.size(), authority);
      }
      TrustManagerFactory trust = TrustManagerFactory.getInstance("PKIX");
      trust.init(trusted);

      KeyStore own = KeyStore.getInstance("JKS");
      own.load(null, null);
      Certificate[] chain = certificates("certificate", config.certificate());
      PrivateKey key = key(config.key(), chain[0]);
      checkPair(key, chain[0]);
      own.setKeyEntry("client", key, new char[0], chain);
      KeyManagerFactory keys = KeyManagerFactory.getInstance("SunX509");
      keys.init(own, new char[0]);

      context = SSLContext.getInstance("TLSv1.3");
      context.init(keys.getKeyManagers(), trust.getTrustManagers(), null);
    } catch (GeneralSecurityException | IOException e) {
      throw Config.invalid("cannot set up TLS 1.3 in this JVM: " + e);
    }
  }

  /** Performs the handshake. With {@code relay}, a follower passes the stream on to the leader. */
  SSLSocket secure(Socket socket, boolean relay) throws IOException {
    // Without a host name here, the JVM might look up the name of the peer's address.
    // The port only keys the cache of TLS sessions, and any node resumes a session of any other.
    SSLSocket secured =
        (SSLSocket) context.getSocketFactory().createSocket(socket, SERVER_NAME, 1, true);
    SSLParameters parameters = secured.getSSLParameters();
    parameters.setProtocols(new String[] {"TLSv1.3"});
    parameters.setServerNames(List.of(new SNIHostName(SERVER_NAME)));
    parameters.setEndpointIdentificationAlgorithm("HTTPS");
    parameters.setApplicationProtocols(
        relay ? new String[] {"lockd/1", "lockd-relay/1"} : new String[] {"lockd/1"});
    secured.setSSLParameters(parameters);
    secured.startHandshake();
    return secured;
  }

  /** Explains an error that a retry with the same certificates would repeat, or returns null. */
  static String explain(IOException error) {
    if (error.getCause() instanceof CertificateException) {
      return "the node's certificate is not from the authority in `ca`: is this another cell?";
    } else if (error instanceof SSLException && REFUSAL.matcher("" + error.getMessage()).find()) {
      return "the node refuses this client's certificate ("
          + error.getMessage()
          + "): check that `certificate` is from this cell, and neither expired nor revoked";
    }
    return null;
  }

  private static Certificate[] certificates(String field, String pem) {
    try {
      var in = new ByteArrayInputStream(MARGIN.matcher(pem).replaceAll("").getBytes(UTF_8));
      var all = CertificateFactory.getInstance("X.509").generateCertificates(in);
      if (all.isEmpty()) {
        throw new CertificateException();
      }
      return all.toArray(new Certificate[0]);
    } catch (CertificateException _) {
      throw Config.invalid(
          "`" + field + "` of the configuration has no certificate in PEM form and in UTF-8");
    }
  }

  /** Notices a renewal that has replaced only one of the two files so far. */
  private static void checkPair(PrivateKey key, Certificate certificate)
      throws GeneralSecurityException {
    String algorithm = SIGNATURES.get(key.getAlgorithm());
    if (algorithm == null) {
      return;
    }
    Signature signature = Signature.getInstance(algorithm);
    signature.initSign(key);
    signature.update(certificate.getEncoded());
    byte[] signed = signature.sign();
    signature.initVerify(certificate.getPublicKey());
    signature.update(certificate.getEncoded());
    if (!signature.verify(signed)) {
      throw Config.invalid(
          "`key` of the configuration does not belong to `certificate`: use the two files that"
              + " were issued together");
    }
  }

  private static PrivateKey key(String pem, Certificate certificate) {
    Matcher found = KEY.matcher(pem);
    try {
      byte[] encoded = Base64.getMimeDecoder().decode(found.find() ? found.group(1) : "");
      KeyFactory factory = KeyFactory.getInstance(certificate.getPublicKey().getAlgorithm());
      return factory.generatePrivate(new PKCS8EncodedKeySpec(encoded));
    } catch (GeneralSecurityException | IllegalArgumentException _) {
      throw Config.invalid(
          "`key` of the configuration must be the certificate's key in PKCS #8 form (`BEGIN PRIVATE"
              + " KEY`) and in UTF-8: `openssl pkcs8 -topk8 -nocrypt` converts other forms");
    }
  }
}
