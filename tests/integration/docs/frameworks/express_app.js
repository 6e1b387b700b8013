// Receives events as in Express's guide.
const express = require("express");

const app = express();
app.use(express.json());

app.post("/events", (request, response) => {
  console.log("order", request.body.order);
  response.sendStatus(204);
});

app.listen(Number(process.env.PORT), "127.0.0.1");
