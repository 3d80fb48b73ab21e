package shop;

import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.cloud.client.discovery.DiscoveryClient;
import org.springframework.core.env.Environment;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.RestController;

/** Shows a property from Consul's keys, and the number of its own instances in the catalog. */
@SpringBootApplication
@RestController
public class Shop {
    private final Environment environment;
    private final DiscoveryClient discovery;

    Shop(Environment environment, DiscoveryClient discovery) {
        this.environment = environment;
        this.discovery = discovery;
    }

    @GetMapping("/")
    String page() {
        return environment.getProperty("greeting") + " " + discovery.getInstances("shop").size();
    }

    public static void main(String[] arguments) {
        SpringApplication.run(Shop.class, arguments);
    }
}
