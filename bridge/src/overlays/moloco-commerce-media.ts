import { type Overlay, field, tracksNamed } from "../catalog/overlay.ts";
import { isObject } from "../delivery/json.ts";
import { AMOUNT, TEST_PAGE_VIEW } from "./shared/conversions.ts";

const ITEMS = { items: field("items"), default_currency: null };

export default {
  folder: "moloco-rmp",
  title: "Moloco Commerce Media",
  description:
    "Sends a marketplace's page views, searches, product views, cart additions and orders. An order needs its products, an amount and a currency. A page named Home counts as the home page.",
  category: "Advertising",
  settings: {
    platformId: { host: true, help: "Moloco gives you this ID for your marketplace." },
    platformName: {
      host: true,
      label: "Platform name",
      help: "Enter it only if it differs from the platform ID.",
    },
    apiKey: { label: "API key", help: "The key for sending user events." },
    channel_type: {
      label: "Channel",
      help: "Where your events come from.",
      choices: { SITE: "Website", APP: "App" },
      default: "SITE",
    },
  },
  rules: [
    { action: "home", when: 'type = "page" and name = "Home"', mapping: ITEMS },
    {
      action: "pageView",
      when: 'type = "page" and name != "Home" and context.page.path != null',
      mapping: ITEMS,
    },
    {
      action: "search",
      when: `${tracksNamed("Products Searched")} and properties.query != null`,
      mapping: ITEMS,
    },
    { action: "itemPageView", mapping: ITEMS },
    { action: "addToCart", mapping: ITEMS },
    { action: "addToWishlist", mapping: { ...ITEMS, revenue: null } },
    {
      action: "purchase",
      mapping: { ...ITEMS, revenue: { price: AMOUNT, currency: field("properties.currency") } },
    },
  ],
  // The package prices an order's products in dollars, and refuses a product that has no price.
  prepare(event) {
    const properties = isObject(event.properties) ? event.properties : {};
    const products: unknown =
      properties.products ?? (properties.product_id ? [properties] : undefined);
    event.items = !Array.isArray(products)
      ? undefined
      : products.filter(isObject).map((product) => {
          const { price, quantity, seller_id } = product;
          const currency = product.currency ?? properties.currency;
          const id = product.product_id ?? product.sku;
          return { id, quantity, seller_id, ...(price && currency ? { price, currency } : {}) };
        });
  },
  sampleEvent: TEST_PAGE_VIEW,
} satisfies Overlay;
