import java.io.BufferedReader;
import java.io.InputStream;
import java.io.InputStreamReader;
import java.io.OutputStream;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.InvalidAlgorithmParameterException;
import java.security.KeyFactory;
import java.security.KeyStore;
import java.security.cert.CertificateFactory;
import java.security.cert.PKIXBuilderParameters;
import java.security.cert.X509Certificate;
import java.security.spec.PKCS8EncodedKeySpec;
import java.util.ArrayList;
import java.util.List;
import javax.net.ssl.KeyManagerFactory;
import javax.net.ssl.X509KeyManager;

/**
 * Builds key stores, and prints the serial numbers that the JDK selects from them the way ZooKeeper sets it up.
 *
 * An input line is: file, type, algorithm, password, then entries "trust:NAME" or "key:NAME:ISSUER...". The output line
 * is: the chain for servers; the chain for clients; the trust anchors.
 */
public class BuildStores {
    public static void main(String[] arguments) throws Exception {
        for (String name : List.of("certPbe", "keyPbe", "mac")) {
            System.setProperty("keystore.pkcs12." + name + "IterationCount", "5");
        }
        BufferedReader input = new BufferedReader(new InputStreamReader(System.in));
        for (String line; (line = input.readLine()) != null; ) {
            String[] fields = line.split("\t");
            char[] password = fields[3].toCharArray();
            System.setProperty("keystore.pkcs12.certProtectionAlgorithm", fields[2]);
            System.setProperty("keystore.pkcs12.keyProtectionAlgorithm", fields[2].replace("NONE", "PBEWithSHA1AndDESede"));
            KeyStore store = KeyStore.getInstance(fields[1]);
            store.load(null, null);
            for (int at = 4; at < fields.length; at++) {
                add(store, "entry" + at, fields[at].split(":"), password);
            }
            try (OutputStream file = Files.newOutputStream(Path.of(fields[0]))) {
                store.store(file, password);
            }
            System.out.println(select(KeyStore.getInstance(Path.of(fields[0]).toFile(), password), password));
        }
    }

    static void add(KeyStore store, String alias, String[] names, char[] password) throws Exception {
        X509Certificate[] chain = new X509Certificate[names.length - 1];
        for (int at = 1; at < names.length; at++) {
            try (InputStream file = Files.newInputStream(Path.of(names[at] + ".crt"))) {
                chain[at - 1] = (X509Certificate) CertificateFactory.getInstance("X.509").generateCertificate(file);
            }
        }
        if (names[0].equals("trust")) {
            store.setCertificateEntry(alias, chain[0]);
        } else {
            PKCS8EncodedKeySpec key = new PKCS8EncodedKeySpec(Files.readAllBytes(Path.of(names[1] + ".key")));
            store.setKeyEntry(alias, KeyFactory.getInstance("EC").generatePrivate(key), password, chain);
        }
    }

    static String select(KeyStore store, char[] password) throws Exception {
        KeyManagerFactory factory = KeyManagerFactory.getInstance("PKIX");
        factory.init(store, password);
        X509KeyManager keys = (X509KeyManager) factory.getKeyManagers()[0];
        List<X509Certificate> anchors = new ArrayList<>();
        try {
            new PKIXBuilderParameters(store, null).getTrustAnchors().forEach(each -> anchors.add(each.getTrustedCert()));
        } catch (InvalidAlgorithmParameterException noAnchors) {
            anchors.clear();
        }
        return serials(keys.getCertificateChain(keys.chooseServerAlias("EC", null, null))) + ";"
            + serials(keys.getCertificateChain(keys.chooseClientAlias(new String[] {"EC"}, null, null))) + ";"
            + serials(anchors.toArray(new X509Certificate[0]));
    }

    static String serials(X509Certificate[] certificates) {
        StringBuilder text = new StringBuilder();
        for (int at = 0; certificates != null && at < certificates.length; at++) {
            text.append(certificates[at].getSerialNumber()).append(' ');
        }
        return text.toString();
    }
}
