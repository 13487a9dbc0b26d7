import java.nio.charset.StandardCharsets;
import java.nio.file.Path;
import java.security.URIParameter;
import java.util.HexFormat;
import java.util.TreeMap;
import javax.security.auth.login.AppConfigurationEntry;
import javax.security.auth.login.Configuration;

/** Prints how the JDK parses the files 0 to COUNT - 1 of a directory. Arguments: DIRECTORY COUNT SECTION... */
public class DumpJaas {
    static String hex(Object text) {
        return HexFormat.of().formatHex(text.toString().getBytes(StandardCharsets.UTF_8));
    }

    public static void main(String[] arguments) {
        for (int number = 0; number < Integer.parseInt(arguments[1]); number++) {
            Configuration file;
            try {
                file = Configuration.getInstance(
                    "JavaLoginConfig", new URIParameter(Path.of(arguments[0], "" + number).toUri()));
            } catch (Exception error) {
                System.out.println("rejected");
                continue;
            }
            StringBuilder line = new StringBuilder();
            for (int at = 2; at < arguments.length; at++) {
                AppConfigurationEntry[] modules = file.getAppConfigurationEntry(arguments[at]);
                for (AppConfigurationEntry module : modules == null ? new AppConfigurationEntry[0] : modules) {
                    line.append(arguments[at]).append(',').append(hex(module.getLoginModuleName()));
                    new TreeMap<>(module.getOptions()).forEach((key, value) -> line.append("," + hex(key) + "=" + hex(value)));
                    line.append(' ');
                }
            }
            System.out.println(line);
        }
    }
}
